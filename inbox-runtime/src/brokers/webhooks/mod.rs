//! Sources that receive webhooks. Start with [`Webhook`].
//!
#![doc = include_str!("../../../docs/guide-links.md")]
#![cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../../../docs/reference/webhooks.md"))]

mod assignment;
mod message;
mod response;
mod route;
mod scheme;
mod senders;
mod settings;
mod source;
#[cfg(test)]
mod tests;

pub use scheme::{Scheme, SignatureError};
pub use senders::{GitHub, HmacHeader, Shopify, Slack, StandardWebhooks, Stripe};
pub use source::Webhook;
