//! The conditions on a dead letter's `status`, whose values the migrations explain.
//!
//! An entry with a later version's status is neither open nor closed. It blocks copies and keeps its claim, but it is
//! not replayed, erased or purged. Each condition begins with the column, so a query can put a table's name before it.

/// The condition that a dead letter waits for an operator.
pub(in crate::db) const IS_OPEN_LETTER: &str = "status = 'open'";

/// Like [`IS_OPEN_LETTER`], for a query that reads all of them. Their index requires the redundant second term. Without
/// that, a lookup of one message could choose the index while it looks empty, and then read every open entry.
pub(in crate::db) const ALL_OPEN_LETTERS: &str = "status = 'open' AND discarded_at IS NULL";

/// The condition that a dead letter was replayed or discarded.
pub(in crate::db) const IS_CLOSED_LETTER: &str =
    "status IN ('replayed', 'discarded', 'superseded')";

/// The condition that a dead letter was discarded, whether or not it still blocks copies.
pub(in crate::db) const IS_DISCARDED: &str = "status IN ('discarded', 'superseded')";

/// The condition that no replay has taken over from a dead letter, as the index of blocking entries states it.
pub(in crate::db) const IS_IN_FORCE: &str = "status NOT IN ('replayed', 'superseded')";

/// The condition that a dead letter keeps copies of its message from running. It is `{is_blocking}` in the SQL files.
///
/// The first two reasons keep a claim, which makes copies duplicates. After the third, a copy with a valid time may
/// run. The exceptions are listed, so that a reason from a later version blocks.
pub(in crate::db) const IS_BLOCKING: &str = "status NOT IN ('replayed', 'superseded') \
     AND reason NOT IN ('handler_committed', 'collision', 'invalid_created_at')";
