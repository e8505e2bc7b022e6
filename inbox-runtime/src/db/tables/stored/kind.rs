//! The kinds of rows in the messages table. Only [`RowKind::read`] tells them apart by their columns.

use std::time::SystemTime;

use inbox_core::__internal::StoredId;

use super::key::StoredKey;
use crate::db::driver::dialect::{Dialect, as_micros};
use crate::db::driver::query::Row;
use crate::db::values::unidentified::{Recipients, Unidentified};

/// What a row holds, which decides how its message runs and what happens to the row afterward.
#[derive(Debug, Clone)]
pub(crate) enum RowKind {
    /// A message in stored mode, or one that is parked with its ordering key. Its row stays when it is finished, and
    /// every write about it is guarded by its lease.
    Stored(Identified),
    /// A message that waits for a retry or a replay. Its row is deleted when it is finished. If the handler is in
    /// stored mode, `stored/deliver.rs` makes it `Stored` instead.
    Parked(Identified),
    /// A message for the row's consumer that gets its id when it runs, like a delivery. Its row is then deleted.
    Unidentified(Unidentified),
    /// Like `Unidentified`, but it is not known yet which of its recipients take it. Each of them has such a row.
    Unrouted(Unidentified, Recipients),
}

/// The values that a message got when it was identified. They hold even if its consumer's id rules have changed since.
#[derive(Debug, Clone)]
pub(crate) struct Identified {
    id: String,
    pub(crate) created_at: Option<SystemTime>,
    /// A row with a key is leased only while it is the head of that key.
    pub(crate) ordering_key: Option<StoredKey>,
    /// Names the operator's request to run this processed message again.
    pub(crate) rerun: Option<String>,
}

impl Identified {
    pub(crate) fn id(&self) -> StoredId<'_> {
        StoredId::from_encoded(&self.id)
    }
}

impl RowKind {
    /// Returns the columns that [`read`](Self::read) needs. The statements that lease rows repeat them.
    pub(in crate::db) fn columns<Db: Dialect>() -> String {
        format!(
            "id, message_id, ordering_key, rerun, {}, is_stored, origin, origin_id, recipients, declined_by",
            as_micros::<Db>("created_at")
        )
    }

    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        let Some(id) = row.optional_text("message_id")? else {
            let (message, recipients) = (Unidentified::read(row)?, Recipients::read(row)?);
            return Ok(match recipients.is_empty() {
                true => Self::Unidentified(message),
                false => Self::Unrouted(message, recipients),
            });
        };
        let message = Identified {
            id,
            created_at: row.optional_time("created_at_micros")?,
            ordering_key: row
                .optional_text("ordering_key")?
                .as_deref()
                .map(StoredKey::new),
            rerun: row.optional_text("rerun")?,
        };
        Ok(match row.flag("is_stored")? {
            true => Self::Stored(message),
            false => Self::Parked(message),
        })
    }

    pub(crate) const fn identified(&self) -> Option<&Identified> {
        match self {
            Self::Stored(message) | Self::Parked(message) => Some(message),
            Self::Unidentified(_) | Self::Unrouted(..) => None,
        }
    }

    pub(crate) const fn unidentified(&self) -> Option<&Unidentified> {
        match self {
            Self::Stored(_) | Self::Parked(_) => None,
            Self::Unidentified(message) | Self::Unrouted(message, _) => Some(message),
        }
    }

    pub(crate) fn ordering_key(&self) -> Option<&StoredKey> {
        self.identified()?.ordering_key.as_ref()
    }

    pub(crate) fn rerun(&self) -> Option<&str> {
        self.identified()?.rerun.as_deref()
    }
}
