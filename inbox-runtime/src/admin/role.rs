//! The type parameter that decides whether a handle can make changes.

use std::fmt::Debug;
use std::sync::Arc;

/// The role of an [`Admin`](super::Admin), which is [`ReadOnly`] or [`Operator`]. This trait is sealed.
///
/// # Examples
///
/// A function that only reads can accept either role:
///
/// ```
/// use inbox_runtime::InboxDatabase;
/// use inbox_runtime::admin::{Admin, AdminError, Role};
///
/// async fn has_alerts<Db: InboxDatabase>(admin: &Admin<Db, impl Role>) -> Result<bool, AdminError> {
///     Ok(!admin.status().await?.alerts.is_empty())
/// }
/// ```
#[allow(private_bounds, reason = "this seals the trait")]
pub trait Role: Sealed + Debug + Clone + Send + Sync + 'static {}

/// The bound of every method that makes a change. Only [`Operator`] implements it.
///
/// # Examples
///
/// This does not compile, because it lacks a call of [`as_operator`](super::Admin::as_operator):
///
/// ```compile_fail,E0277
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// admin.pause("billing").await?;
/// # Ok(()) }
/// ```
// Methods on `Admin<Db, Operator>` would need no trait, but rustc would only say that the method was not found.
#[diagnostic::on_unimplemented(
    message = "this `Admin` can only read",
    label = "this method makes a change, so the audit log needs an operator's name",
    note = "use `admin.as_operator(\"your name\")` in place of `admin`"
)]
pub trait CanChange: Role {
    /// Returns the operator's name for the audit log.
    fn name(&self) -> &str;
}

/// The default role of an [`Admin`](super::Admin), which cannot make changes.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ReadOnly;

/// The role of a handle from [`Admin::as_operator`](super::Admin::as_operator), which can read and make changes.
///
/// # Examples
///
/// ```
/// use inbox_runtime::InboxDatabase;
/// use inbox_runtime::admin::{Admin, AdminError, Operator};
///
/// async fn pause_all<Db: InboxDatabase>(operator: &Admin<Db, Operator>) -> Result<(), AdminError> {
///     for consumer in operator.consumers().await? {
///         operator.pause(&consumer.name).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Operator {
    pub(super) name: Arc<str>,
}

impl Role for ReadOnly {}
impl Role for Operator {}

impl CanChange for Operator {
    fn name(&self) -> &str {
        &self.name
    }
}

trait Sealed {}

impl Sealed for ReadOnly {}
impl Sealed for Operator {}
