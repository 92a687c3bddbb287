//! The layer with real connections, clients and proxies.

mod connections;
mod disconnecting_clients;
mod end_to_end;
mod grpc;
mod grpc_example;
mod grpc_streams;
mod hostile_clients;
mod nginx;
