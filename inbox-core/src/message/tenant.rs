//! The validated tenant of a message.

use std::fmt;
use std::sync::Arc;

/// Leaves room in the stored form for a scope and a hashed id.
const MAX_BYTES: usize = 128;

/// The customer or organization that a message belongs to.
///
/// A tenant is a string of 1 to 128 bytes. It cannot contain control characters, or start or end with whitespace.
/// Tenants are compared byte for byte.
///
/// Handlers, batch handlers and middleware can take a `Tenant` as an extractor. `build()` fails if a handler takes one
/// and the builder's `tenant` method was not called.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::Tenant;
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, tx: &mut Tx<Postgres>, tenant: Tenant) -> Result<(), sqlx::Error> {
///     let insert = sqlx::query("INSERT INTO charges (tenant, cents) VALUES ($1, $2)");
///     insert.bind(tenant.as_str()).bind(order.cents).execute(&mut *tx).await?;
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Tenant(pub(crate) Arc<str>);

impl Tenant {
    /// Validates `name` and creates a tenant from it, for example to call a handler in a unit test.
    ///
    /// # Errors
    ///
    /// Returns an error if `name` is empty or longer than 128 bytes, contains a control character, or starts or ends
    /// with whitespace.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::extract::{InvalidTenant, Tenant};
    /// # use inbox_core::*;
    /// assert_eq!(Tenant::new("acme")?.as_str(), "acme");
    /// assert!(Tenant::new("").is_err());
    /// # Ok::<(), InvalidTenant>(())
    /// ```
    pub fn new(name: &str) -> Result<Self, InvalidTenant> {
        let is_plain = name.trim() == name && !name.contains(char::is_control);
        if is_plain && (1..=MAX_BYTES).contains(&name.len()) {
            return Ok(Self(name.into()));
        }
        let shown = String::from_iter(name.chars().take(MAX_BYTES + 1));
        Err(InvalidTenant(format!(
            "{shown:?} is not a valid tenant; use 1 to {MAX_BYTES} bytes without control characters or surrounding \
             whitespace"
        )))
    }

    /// Returns the tenant as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl AsRef<str> for Tenant {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

/// The error returned when a tenant is missing or invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidTenant(pub(crate) String);
