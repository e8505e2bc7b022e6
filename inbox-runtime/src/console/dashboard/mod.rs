//! The dashboard. It has one route and selects the view by query parameter, so its links work wherever it is nested.

mod chart;
mod components;
mod request;
mod router;
mod security;
mod submit;
mod views;

pub use router::Dashboard;
