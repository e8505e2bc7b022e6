//! The message that tests send, and the usual work of its handler.

use inbox_runtime::{Envelope, ProcessRequest};

/// An order of `amount` for `account`.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct OrderPlaced {
    /// The account that pays.
    pub account: String,
    /// The amount to pay.
    pub amount: i64,
}

/// Returns an [`OrderPlaced`] of 100 for acc-1.
#[must_use]
pub fn order(id: &str) -> Envelope {
    Envelope::new(r#"{"account":"acc-1","amount":100}"#)
        .id(id)
        .message_type("OrderPlaced")
}

/// Returns a request for `process` that names the source `orders`.
pub fn from_orders(envelope: Envelope) -> ProcessRequest {
    ProcessRequest::new(envelope).source("orders")
}

/// Inserts a ledger row and adds the amount to the account on `$db`, as most test handlers do.
#[macro_export]
macro_rules! bill {
    ($db:ty, $order:expr, $id:expr, $tx:expr) => {{
        let order: &$crate::OrderPlaced = &$order;
        <$db as $crate::TestDatabase>::bill(&mut *$tx, order, $id.as_str()).await?;
    }};
}
