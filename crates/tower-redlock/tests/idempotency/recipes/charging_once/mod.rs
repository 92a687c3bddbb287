//! The payment service of the guide "Charging once".

#[cfg(all(feature = "serve", feature = "sqlite"))]
mod lookup;
mod provider;
#[cfg(all(feature = "serve", feature = "sqlite"))]
mod service;

const GUIDE: &str = include_str!("../../../../src/guide/charging_once.md");
