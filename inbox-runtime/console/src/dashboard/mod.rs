//! The dashboard. It has one route and selects views by query parameter, so its links work under any path.

mod alerts;
mod audit;
mod components;
mod consumer;
mod error;
mod find;
mod frame;
mod lists;
mod outbox;
mod overview;
mod plot;
mod request;
mod router;
mod security;
mod sparkline;
mod started;
mod status;
mod submit;
mod views;

pub use router::{Access, Dashboard};
#[cfg(feature = "cli")]
pub(crate) use security::random_token;
