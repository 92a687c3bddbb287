//! The payment service of the guide "Charging once".

#[cfg(all(feature = "serve", feature = "sqlite"))]
mod lookup;
#[cfg(all(feature = "serve", feature = "sqlite"))]
mod service;
mod stand_in;

const GUIDE: &str = include_str!("../../../../src/guide/charging_once.md");
