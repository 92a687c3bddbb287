//! The layer together with other layers and services.

mod inner_readiness;
mod large_futures;
mod layer_stacks;
mod pitfalls;
mod queues;
mod shared_config;
