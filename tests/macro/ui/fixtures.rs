//! Types that the cases share.

use inbox_core::HandlerError;

/// A message.
#[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
pub struct OrderPlaced {
    /// The account to charge.
    pub account: String,
    /// The amount, in cents.
    pub amount_cents: i64,
}

/// Application state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rates {
    /// The commission.
    pub percent: i64,
}

/// The return type of the handlers.
pub type Outcome = Result<(), HandlerError>;
