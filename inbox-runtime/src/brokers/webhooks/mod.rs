//! Sources that receive webhooks.
//!
//! Start with [`Webhook`] or the [guide](crate::guide::webhooks).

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
