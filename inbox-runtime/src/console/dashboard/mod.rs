//! The dashboard. It has one route and selects views by query parameter, so its links work under any path.

mod alerts;
mod chart;
mod components;
mod find;
mod frame;
mod overview;
mod request;
mod router;
mod security;
mod submit;
mod views;

pub use router::Dashboard;
