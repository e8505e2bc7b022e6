//! Sources that receive webhooks.
//!
//! Start with [`Webhook`] or the [guide](crate::guide::webhooks).

mod assignment;
mod message;
mod response;
mod route;
mod scheme;
mod senders;
mod server;
mod settings;
mod source;
#[cfg(test)]
mod tests;
mod timer;

pub use scheme::{Scheme, SignatureError};
pub use senders::{GitHub, HmacHeader, Shopify, Slack, StandardWebhooks, Stripe};
pub use server::{Serve, serve};
pub use source::Webhook;
