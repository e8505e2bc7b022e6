//! The standbys that a commit must reach, and their form in a record.
//!
//! Standbys belong to the consumer, not to a process. `build()` adds them to its record, and only an operator removes
//! them.

use std::collections::BTreeSet;
use std::fmt;

use indexmap::IndexMap;

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::{ColumnIndex, Row};
use crate::db::values::owner::Owner;
use crate::db::values::unknown::UnknownFields;

/// The standbys of each record that has any.
pub(crate) type RecordedStandbys = IndexMap<Owner, Standbys>;

/// Requires at least `count` standbys, including all of `names`. The default requires none.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Standbys {
    pub(crate) count: usize,
    pub(crate) names: BTreeSet<String>,
    #[serde(flatten)]
    pub(crate) unknown: UnknownFields,
}

impl Standbys {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0 && self.names.is_empty()
    }

    /// Returns the weakest requirement that satisfies both.
    pub(crate) fn union(mut self, other: &Self) -> Self {
        self.count = self.count.max(other.count);
        self.names.extend(other.names.iter().cloned());
        self.unknown.extend(other.unknown.clone());
        self
    }

    /// Returns the WAL position that the required standbys have flushed, or `None` if one of them is missing.
    pub(crate) fn reached(&self, connected: &[(String, u64)]) -> Option<u64> {
        let mut positions = Vec::from_iter(connected.iter().map(|(_, flushed)| *flushed));
        positions.sort_unstable();
        let counted = match self.count {
            0 => Some(u64::MAX),
            count => positions.into_iter().nth_back(count - 1),
        };
        let position = |name: &String| {
            let matching = connected.iter().filter(|(own, _)| own == name);
            matching.map(|(_, flushed)| *flushed).max()
        };
        self.names.iter().map(position).fold(counted, Ord::min)
    }

    /// Reads the `standbys` column, which is NULL if none is required.
    pub(in crate::db) fn read<Db: Dialect>(
        row: &Row<Db>,
        column: impl ColumnIndex,
    ) -> sqlx::Result<Option<Self>> {
        let parsed = row
            .optional_text(column)?
            .map(|json| serde_json::from_str(&json));
        parsed
            .transpose()
            .map_err(|error| sqlx::Error::Decode(error.into()))
    }

    pub(in crate::db) fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }
}

impl fmt::Display for Standbys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.names.iter().map(|name| format!("`{name}`"))).join(", ");
        match (self.count, self.names.len()) {
            (1, 0) => f.write_str("a standby"),
            (count, 0) => write!(f, "{count} standbys"),
            (count, named) if count <= named => write!(f, "the standbys {names}"),
            (count, _) => write!(f, "{count} standbys, including {names}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn required(count: usize, names: &[&str]) -> Standbys {
        let names = names.iter().map(ToString::to_string).collect();
        Standbys {
            count,
            names,
            ..Standbys::default()
        }
    }

    #[test]
    fn a_position_is_reached_when_the_slowest_required_standby_has_it() {
        let connected = [("a", 10), ("b", 30), ("c", 20)].map(|(name, at)| (name.to_owned(), at));
        let any = [1, 2, 3, 4].map(|count| required(count, &[]).reached(&connected));
        assert_eq!(any, [Some(30), Some(20), Some(10), None]);
        let named = [["b", "c"], ["b", "d"]].map(|names| required(0, &names).reached(&connected));
        assert_eq!(named, [Some(20), None]);
        let both = ["a", "b"].map(|name| required(2, &[]).union(&required(0, &[name])));
        assert_eq!(both.map(|it| it.reached(&connected)), [Some(10), Some(20)]);
    }
}
