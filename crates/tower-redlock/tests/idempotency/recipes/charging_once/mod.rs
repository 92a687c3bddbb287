//! The program of the guide "A complete payment service".

#[cfg(all(feature = "serve", feature = "sqlite"))]
mod lookup;
#[cfg(all(feature = "serve", feature = "sqlite"))]
mod service;
mod stand_in;

const GUIDE: &str = include_str!("../../../../src/guide/payment_service.md");
