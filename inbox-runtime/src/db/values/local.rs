//! The part of the outbox's record that says which destinations are local, and who consumes them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The destinations that are or were local, by name.
pub(crate) type Destinations = BTreeMap<String, Destination>;

// Other versions read this from the database, so fields may only be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Destination {
    /// `false` after a move to the broker. The consumers stay up to date, so that moving back skips none.
    pub(crate) is_local: bool,
    pub(crate) consumers: BTreeSet<String>,
}
