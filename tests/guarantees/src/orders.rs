//! The message of the tests, and what its handler does.

use inbox_runtime::Envelope;

/// An order of `amount` for `account`.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct OrderPlaced {
    /// The account that pays.
    pub account: String,
    /// What it pays.
    pub amount: i64,
}

/// An [`OrderPlaced`] of 100 for acc-1.
#[must_use]
pub fn order(id: &str) -> Envelope {
    Envelope::new(r#"{"account":"acc-1","amount":100}"#)
        .id(id)
        .message_type("OrderPlaced")
}

/// The usual body of a handler on `$db`: one ledger row, and the amount added to the account.
#[macro_export]
macro_rules! bill {
    ($db:ty, $order:expr, $id:expr, $tx:expr) => {{
        let order: &$crate::OrderPlaced = &$order;
        <$db as $crate::TestDatabase>::bill(&mut *$tx, order, $id.as_str()).await?;
    }};
}
