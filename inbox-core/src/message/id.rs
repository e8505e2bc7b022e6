//! The validated id of a message.
//!
//! The tables hold an id in its *stored form*: `{id}\x1F{tenant}\x1F`, or just the id if there is no tenant. No id ends
//! with U+001F and no tenant contains it, so the form is unambiguous. The tenant comes last to keep ascending ids
//! ascending in an index. Claims store this form, so it must not change.
//!
//! Because the tenant is part of the id, keys need no column for it. Ordering keys are joined with their tenant in the
//! same way, also in the outbox.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use super::tenant::Tenant;

const SEPARATOR: char = '\x1F';

/// The maximum length of a message id, in bytes. It is the same on every database.
pub const MAX_ID_BYTES: usize = 255;

/// The id under which a message is claimed, and by which its duplicates are recognized.
///
/// An id is a string of 1 to 255 bytes. It cannot be blank, end with U+001F, or contain U+0000, which
/// PostgreSQL cannot store in text. Ids are compared byte for byte, and are never trimmed or truncated.
///
/// If the message has a [tenant](Self::tenant), two ids are equal only if their tenants are equal too.
///
/// A handler can take a `MessageId` as an extractor.
///
/// # Examples
///
/// ```
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, tx: &mut Tx<Postgres>, id: MessageId) -> Result<(), sqlx::Error> {
///     sqlx::query("INSERT INTO charges (message_id) VALUES ($1)").bind(id.as_str()).execute(&mut *tx).await?;
///     Ok(())
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MessageId(Arc<str>);

impl MessageId {
    /// Validates `id` and creates a message id from it.
    ///
    /// # Errors
    ///
    /// Returns an error if `id` is empty, blank or longer than 255 bytes, contains U+0000, or ends with U+001F.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::extract::InvalidMessageId;
    /// # use inbox_core::*;
    /// assert!(MessageId::new("order-17").is_ok());
    /// assert_eq!(MessageId::new(""), Err(InvalidMessageId::Empty));
    /// ```
    pub fn new(id: &str) -> Result<Self, InvalidMessageId> {
        if id.is_empty() {
            Err(InvalidMessageId::Empty)
        } else if id.chars().all(char::is_whitespace) {
            Err(InvalidMessageId::Blank)
        } else if id.len() > MAX_ID_BYTES {
            Err(InvalidMessageId::TooLong { bytes: id.len() })
        } else if id.contains('\0') {
            Err(InvalidMessageId::Nul)
        } else if id.ends_with(SEPARATOR) {
            Err(InvalidMessageId::TrailingSeparator)
        } else {
            Ok(Self(id.into()))
        }
    }

    /// Returns the same id within `tenant`, for example to unit test an extractor.
    ///
    /// # Errors
    ///
    /// Returns an error if the id and the tenant together are longer than 253 bytes.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::extract::Tenant;
    /// # use inbox_core::*;
    /// let id = MessageId::new("order-17")?.with_tenant(&Tenant::new("acme")?)?;
    /// assert_eq!((id.as_str(), id.tenant()), ("order-17", Some("acme")));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn with_tenant(&self, tenant: &Tenant) -> Result<Self, InvalidMessageId> {
        self.within(tenant.as_str())
    }

    fn within(&self, tenant: &str) -> Result<Self, InvalidMessageId> {
        let stored = stored_id(self.as_str(), Some(tenant));
        if stored.len() > MAX_ID_BYTES {
            let bytes = self.as_str().len() + tenant.len();
            return Err(InvalidMessageId::TooLongWithTenant { bytes });
        }
        Ok(Self(stored.into()))
    }

    /// Returns the id as a string slice, without the tenant.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.stored().id()
    }

    /// Returns the message's [tenant](Tenant), or `None` if it has none.
    #[must_use]
    pub fn tenant(&self) -> Option<&str> {
        self.stored().tenant()
    }

    /// Returns the stored form.
    #[doc(hidden)]
    #[must_use]
    pub fn stored(&self) -> StoredId<'_> {
        StoredId(&self.0)
    }

    pub(crate) fn to_stored(&self) -> Arc<str> {
        Arc::clone(&self.0)
    }

    /// Parses the stored form.
    #[doc(hidden)]
    pub fn from_stored(stored: StoredId<'_>) -> Result<Self, InvalidMessageId> {
        match stored.split() {
            (id, None) => Self::new(id),
            (id, Some(tenant)) => Self::new(id)?.within(tenant),
        }
    }
}

/// Encodes an id or an ordering key with its tenant, without validating them.
#[must_use]
pub fn stored_id<'a>(id: &'a str, tenant: Option<&str>) -> Cow<'a, str> {
    match tenant {
        Some(tenant) => format!("{id}{SEPARATOR}{tenant}{SEPARATOR}").into(),
        None => id.into(),
    }
}

/// Returns the number of bytes that a tenant adds to the stored form.
pub(super) fn added_by(tenant: &Tenant) -> usize {
    tenant.as_str().len() + 2 * SEPARATOR.len_utf8()
}

/// An id in its stored form, which includes its tenant. Unlike a [`MessageId`], it need not be valid.
///
/// It does not implement `Display` or convert to a string implicitly, so each use has to choose between the
/// [encoded](Self::encoded) form, for SQL, and the producer's [id](Self::id), for people. It sorts as the tables do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StoredId<'a>(&'a str);

impl<'a> StoredId<'a> {
    /// Wraps the value of a column, the result of [`stored_id`], or an id that has no tenant.
    #[must_use]
    pub const fn from_encoded(encoded: &'a str) -> Self {
        Self(encoded)
    }

    /// Returns the value of a `message_id` column.
    #[must_use]
    pub const fn encoded(self) -> &'a str {
        self.0
    }

    /// Returns the producer's id, without the tenant.
    #[must_use]
    pub fn id(self) -> &'a str {
        self.split().0
    }

    /// Returns the tenant, if there is one.
    #[must_use]
    pub fn tenant(self) -> Option<&'a str> {
        self.split().1
    }

    /// Returns the producer's id and the tenant.
    #[must_use]
    pub fn split(self) -> (&'a str, Option<&'a str>) {
        let joined = self.0.strip_suffix(SEPARATOR);
        match joined.and_then(|joined| joined.rsplit_once(SEPARATOR)) {
            Some((id, tenant)) => (id, Some(tenant)),
            None => (self.0, None),
        }
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)?;
        self.tenant()
            .map_or(Ok(()), |tenant| write!(f, " of tenant {tenant:?}"))
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl AsRef<str> for MessageId {
    fn as_ref(&self) -> &str {
        self.as_str()
    }
}

/// The error returned when a string is not a valid message id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidMessageId {
    /// The id is empty.
    #[error("the message id is empty")]
    Empty,
    /// The id contains only whitespace.
    #[error("the message id is blank")]
    Blank,
    /// The id is too long. It is not truncated, because two different ids could then become equal.
    #[error("the message id has {bytes} bytes, at most {MAX_ID_BYTES} are allowed")]
    TooLong {
        /// The length of the id, in bytes.
        bytes: usize,
    },
    /// The id contains U+0000, which PostgreSQL cannot store in text.
    #[error("the message id contains the character U+0000")]
    Nul,
    /// The id ends with U+001F, which marks the end of a tenant in the inbox's tables.
    #[error("the message id ends with the character U+001F")]
    TrailingSeparator,
    /// The id and the tenant together are too long.
    #[error("the message id and the tenant have {bytes} bytes together, at most {} are allowed", MAX_ID_BYTES - 2)]
    TooLongWithTenant {
        /// The length of both, in bytes.
        bytes: usize,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ids_are_rejected_not_repaired() {
        assert_eq!(MessageId::new(""), Err(InvalidMessageId::Empty));
        assert_eq!(MessageId::new("   "), Err(InvalidMessageId::Blank));
        assert_eq!(MessageId::new("a\0b"), Err(InvalidMessageId::Nul));
        assert_eq!(
            MessageId::new(&"a".repeat(256)),
            Err(InvalidMessageId::TooLong { bytes: 256 })
        );
        assert_eq!(
            MessageId::new(" a ").map(|id| id.as_str().to_owned()),
            Ok(" a ".to_owned())
        );
        assert!(MessageId::new(&"a".repeat(MAX_ID_BYTES)).is_ok());
    }

    #[test]
    fn no_id_or_tenant_can_imitate_the_stored_form_of_another() {
        let acme = Tenant::new("acme").unwrap();
        let of_acme = |id: &str| MessageId::new(id)?.with_tenant(&acme);
        assert_eq!(of_acme("1").unwrap().stored().encoded(), "1\x1Facme\x1F");
        assert!(MessageId::new("1\x1Facme\x1F").is_err());
        assert!(Tenant::new("b\x1Facme").is_err());
        for text in ["1\x1Fb", "\x1F1", &"a".repeat(249)] {
            let id = MessageId::from_stored(of_acme(text).unwrap().stored()).unwrap();
            assert_eq!((id.as_str(), id.tenant()), (text, Some("acme")));
            assert_eq!(StoredId(text).split(), (text, None));
        }
        assert_eq!(
            of_acme(&"a".repeat(250)),
            Err(InvalidMessageId::TooLongWithTenant { bytes: 254 })
        );
    }
}
