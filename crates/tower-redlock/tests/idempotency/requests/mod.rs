//! How a request is recognized, and how it reaches its handler.

mod fingerprints;
mod first_requests;
mod grpc_webhooks;
mod in_progress;
mod inner_service;
mod key_header;
mod key_sources;
mod request_bodies;
mod single_run;
mod waiting_duplicates;
mod webhooks;
