//! How a request is recognized, and how it reaches its handler.

mod fingerprints;
mod first_requests;
mod get_webhooks;
mod grpc_webhooks;
mod in_progress;
mod inner_service;
mod key_header;
mod key_sources;
mod methods;
mod request_bodies;
mod salted_fingerprints;
mod settings;
mod single_run;
mod two_layers;
mod unset_keys;
mod waiting_duplicates;
mod webhooks;
