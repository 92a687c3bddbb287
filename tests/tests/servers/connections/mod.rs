//! The ways to reach a server and to log in.

mod credentials;
mod documented_config_files;
mod pool_settings;
mod pools;
mod secrets;
mod transport;
