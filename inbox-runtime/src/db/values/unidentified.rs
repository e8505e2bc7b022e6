//! The origin and the recipients of a message that waits before its id is known.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::{Query, Row};

/// Where an unidentified message comes from. Its rows share this in place of an id.
#[derive(Debug, Clone, Copy)]
pub(in crate::db) enum RowOrigin {
    /// It was parked, and got this random number.
    Parked(i64),
    /// It was replayed from the dead letter with this id.
    Replayed(i64),
}

impl RowOrigin {
    pub(in crate::db) fn parked() -> Self {
        // `fastrand` can start from the same seed in different processes, but `RandomState` is seeded by the system.
        Self::Parked(RandomState::new().hash_one(()).cast_signed())
    }

    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        let id = row.integer("origin_id")?;
        Ok(match &*row.text("origin")? {
            "replayed" => Self::Replayed(id),
            _ => Self::Parked(id),
        })
    }

    /// Returns the value of the `origin` column.
    pub(in crate::db) const fn name(self) -> &'static str {
        match self {
            Self::Parked(_) => "parked",
            Self::Replayed(_) => "replayed",
        }
    }

    /// Returns the value of the `origin_id` column.
    pub(in crate::db) const fn id(self) -> i64 {
        let (Self::Parked(id) | Self::Replayed(id)) = self;
        id
    }

    /// Builds a query with `origin` as `$1` and `origin_id` as `$2`.
    pub(in crate::db) fn query<'a, Db: Dialect>(self, text: String) -> Query<'a, Db> {
        Query::new(text)
            .text(self.name())
            .integer(self.id())
            .uncached()
    }
}

/// The consumers that got a row for an unrouted message. Displays as the value of the `recipients` column.
#[derive(Debug, Clone, Default)]
pub(crate) struct Recipients {
    all: BTreeSet<String>,
    declined: BTreeSet<String>,
}

impl Recipients {
    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        let split = |names: String| names.split_whitespace().map(str::to_owned).collect();
        Ok(Self {
            all: split(row.optional_text("recipients")?.unwrap_or_default()),
            declined: split(row.optional_text("declined_by")?.unwrap_or_default()),
        })
    }

    /// Returns the value of the `declined_by` column.
    pub(in crate::db) fn declined_by(&self) -> String {
        join(&self.declined)
    }

    pub(in crate::db) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns all names, including those that have declined, because a replay asks them again.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.all.iter().map(String::as_str)
    }

    /// Returns `true` if the consumer has taken the message, or still has a row for it.
    pub(crate) fn reaches(&self, consumer: &str) -> bool {
        self.all.contains(consumer) && !self.declined.contains(consumer)
    }

    pub(in crate::db) fn add(&mut self, consumer: &str) {
        self.all.insert(consumer.to_owned());
        self.declined.remove(consumer);
    }

    pub(in crate::db) fn decline(&mut self, consumer: &str) {
        self.all.insert(consumer.to_owned());
        self.declined.insert(consumer.to_owned());
    }
}

impl<'a> FromIterator<&'a str> for Recipients {
    fn from_iter<I: IntoIterator<Item = &'a str>>(consumers: I) -> Self {
        Self {
            all: consumers.into_iter().map(str::to_owned).collect(),
            declined: BTreeSet::new(),
        }
    }
}

impl fmt::Display for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join(&self.all))
    }
}

/// Joins consumer names with spaces, which no name can contain.
fn join(names: &BTreeSet<String>) -> String {
    Vec::from_iter(names.iter().map(String::as_str)).join(" ")
}

/// A row whose message has yet to be identified.
#[derive(Debug, Clone)]
pub(crate) struct Unidentified {
    pub(in crate::db) row: i64,
    pub(in crate::db) origin: RowOrigin,
}

impl Unidentified {
    /// Reads a row whose `message_id` is NULL.
    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            row: row.integer("id")?,
            origin: RowOrigin::read(row)?,
        })
    }

    /// Returns the dead letter that the message was replayed from.
    pub(crate) const fn dead_letter(&self) -> Option<i64> {
        match self.origin {
            RowOrigin::Parked(_) => None,
            RowOrigin::Replayed(letter) => Some(letter),
        }
    }
}
