//! The SQL that runs for every message.
//!
//! It is prepared with PREPARE and not by the driver, so that it can share a round trip with BEGIN and COMMIT.
//!
//! - A row is one text, because each column costs the driver allocations. It begins with a word that says what it
//!   is, and an id comes last, as it can contain anything.
//! - One message has statements of its own, which are cheaper than those for arrays.
//! - An array is written `(SELECT $1)`: a planner that sees its length plans anew each time.

use sqlx::Postgres;

use super::dialect::{READ_ONLY, Setting, Statements};
use super::literals::text;
use crate::db::claim::{CLAIM_COLUMNS, IS_OPEN, KEY_COLUMNS, is_blocking};
use crate::db::dialect::list;
use crate::db::stored::lease::{leased_by, select_due};
use crate::db::stored::{Ending, LeasedMessage};

/// Identifies the transaction that wrote a claim: its id, and its time, because ids are reused after a crash.
pub(super) const MARK: &str = "xmin, '-', encode(timestamptz_send(received_at), 'hex')";

/// Always true at the first comparison, but the planner expects hundreds for each row. Without it, a plan made while
/// the table is small would go on scanning all claims until the next ANALYZE.
const NO_TABLE_SCAN: &str = "message_id <> ANY (array_fill(''::varchar, '{1000}'))";

/// Part of the clean-up. It rides on the claim, or on the look at a duplicate, because a SELECT of its own costs more
/// than the rest of the clean-up together.
pub(super) const UNLOCK: &str = "pg_advisory_unlock_all()";

/// A statement that a session prepares when it first needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prepared {
    Claim,
    ClaimMany,
    History,
    HistoryMany,
    LeasedHistory,
    LeasedHistoryMany,
    Existing,
    Fence,
    FenceMany,
    Lease,
    Done,
    Answer,
}

impl Prepared {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Claim => "inbox_claim",
            Self::ClaimMany => "inbox_claim_many",
            Self::History => "inbox_history",
            Self::HistoryMany => "inbox_history_many",
            Self::LeasedHistory => "inbox_leased_history",
            Self::LeasedHistoryMany => "inbox_leased_history_many",
            Self::Existing => "inbox_existing",
            Self::Fence => "inbox_fence",
            Self::FenceMany => "inbox_fence_many",
            Self::Lease => "inbox_lease",
            Self::Done => "inbox_done",
            Self::Answer => "inbox_answer",
        }
    }

    /// What follows `PREPARE name`.
    pub(super) fn definition(self, statements: &Statements) -> String {
        match self {
            Self::Claim => claim(statements),
            Self::ClaimMany => claim_many(statements),
            Self::History | Self::LeasedHistory => {
                history(statements, "text", "$1", self == Self::LeasedHistory)
            }
            Self::HistoryMany | Self::LeasedHistoryMany => history(
                statements,
                "text[]",
                "ANY ((SELECT $1)::text[])",
                self == Self::LeasedHistoryMany,
            ),
            Self::Existing => existing(statements),
            Self::Fence => fence(statements, "tid", "true", "$1"),
            Self::FenceMany => fence(
                statements,
                "tid[]",
                "count(*) = cardinality($1)",
                "ANY (ARRAY (SELECT unnest($1)))",
            ),
            Self::Lease => lease(statements),
            Self::Done => done(statements),
            Self::Answer => answer(statements),
        }
    }
}

/// Returns `won CTID MARK .. / ID`, or no row for a duplicate. Once it is won, it also makes the settings for the
/// handler, at half the cost of SET statements.
fn claim(statements: &Statements) -> String {
    format!(
        "(text, text, text, text, text) AS \
         INSERT INTO {processed} ({CLAIM_COLUMNS}) VALUES ($1, $2, $3, $4, decode($5, 'hex')) \
         ON CONFLICT ({KEY_COLUMNS}) DO NOTHING \
         RETURNING concat('won ', ctid, ' ', {MARK}, ' ', {UNLOCK}, \
             set_config('lock_timeout', {lock_timeout}, true), {worker_settings}, \
             '/ ', message_id)",
        processed = statements.tables.processed,
        lock_timeout = text(&*statements.lock_timeout),
        worker_settings = list(statements.worker_settings.iter().copied(), set_config),
    )
}

/// Returns `won CTID MARK / ID` for each claim that is won, in the order of the arrays.
fn claim_many(statements: &Statements) -> String {
    format!(
        "(text[], text, text[], text[], text[]) AS \
         INSERT INTO {processed} ({CLAIM_COLUMNS}) \
         SELECT id, $2, type, correlation, decode(hash, 'hex') \
         FROM unnest((SELECT $1), (SELECT $3), (SELECT $4), (SELECT $5)) AS claim (id, type, correlation, hash) \
         ON CONFLICT ({KEY_COLUMNS}) DO NOTHING \
         RETURNING concat('won ', ctid, ' ', {MARK}, (SELECT {UNLOCK}), ' / ', message_id)",
        processed = statements.tables.processed,
    )
}

/// Returns what happened to messages before: usually nothing. It needs a snapshot of its own, because the claim may
/// have waited for the very transaction that stored a dead letter.
fn history(statements: &Statements, id_type: &str, ids: &str, are_leased: bool) -> String {
    let by_key = format!("message_id = {ids} AND consumer_name = $2");
    let messages = &statements.tables.messages;
    let parked = if are_leased {
        ""
    } else {
        &format!(
            "UNION ALL SELECT 'parked / ' || message_id FROM {messages} WHERE {by_key} AND {IS_OPEN}"
        )
    };
    format!(
        "({id_type}, text) AS \
         SELECT concat('counted ', attempts, ' ', starts, ' / ', message_id) FROM {attempts} WHERE {by_key} \
         UNION ALL SELECT 'dead / ' || message_id FROM {dead_letters} WHERE {by_key} AND {is_blocking} {parked}",
        attempts = statements.tables.attempts,
        dead_letters = statements.tables.dead_letters,
        is_blocking = is_blocking(),
    )
}

/// Returns `exists SECONDS HASH` or `absent` for each id. For a join the planner would scan the table.
fn existing(statements: &Statements) -> String {
    format!(
        "(text[], text) AS \
         SELECT concat({UNLOCK}, COALESCE( \
             (SELECT concat('exists ', date_part('epoch', now() - received_at), ' ', encode(payload_hash, 'hex')) \
              FROM {processed} \
              WHERE message_id = asked.id AND consumer_name = $2 AND {NO_TABLE_SCAN}), \
             'absent')) \
         FROM unnest((SELECT $1)) WITH ORDINALITY AS asked (id, position) ORDER BY position",
        processed = statements.tables.processed,
    )
}

/// Returns `fenced ..` if the claims are where they were inserted, and belong to the open transaction. Otherwise it
/// divides by zero, as only an error stops the COMMIT behind it. It also sets back what a handler must not change
/// about that COMMIT: it is durable, and leaves a read-only session.
fn fence(statements: &Statements, ctid_type: &str, are_all: &str, ctids: &str) -> String {
    format!(
        "({ctid_type}) AS \
         SELECT concat('fenced ', \
             1 / ((SELECT {are_all} FROM {processed} \
                   WHERE ctid = {ctids} AND xmin = xid(pg_current_xact_id()) AND {NO_TABLE_SCAN}) IS TRUE)::int, \
             set_config('synchronous_commit', {durability}, true), {read_only})",
        processed = statements.tables.processed,
        durability = text(&*statements.synchronous_commit),
        read_only = set_config(READ_ONLY),
    )
}

/// Returns the columns of each message that it has leased. Texts go as bytes, which is how shared code reads them.
fn lease(statements: &Statements) -> String {
    let messages = &statements.tables.messages;
    format!(
        "(text, bigint, text, text, bigint) AS \
         UPDATE {messages} SET {leased} WHERE id = ANY (ARRAY ({due})) RETURNING {columns}",
        leased = leased_by::<Postgres>("$3", "$4", "$5"),
        due = select_due::<Postgres>("id", messages),
        columns = LeasedMessage::columns::<Postgres>(|text| format!("convert_to({text}, 'UTF8')")),
    )
}

/// Marks stored messages as done, and returns no row. Like the fence it divides by zero, if a lease was lost.
fn done(statements: &Statements) -> String {
    format!(
        "(bigint[], text[]) AS WITH ended AS ( \
             UPDATE {messages} SET {changes} WHERE id = ANY ((SELECT $1)::bigint[]) \
             AND claim_token = ANY ((SELECT $2)::text[]) AND {NO_TABLE_SCAN} RETURNING 1) \
         SELECT FROM ended HAVING 1 / (count(*) = cardinality($1))::int = 0",
        messages = statements.tables.messages,
        changes = Ending::Done.changes::<Postgres>(),
    )
}

/// Remembers an answer with the claim of the open transaction.
fn answer(statements: &Statements) -> String {
    format!(
        "(tid, text) AS UPDATE {processed} SET answer = decode($2, 'hex') WHERE ctid = $1 AND {NO_TABLE_SCAN}",
        processed = statements.tables.processed,
    )
}

fn set_config((name, value): Setting) -> String {
    format!("set_config('{name}', '{value}', false)")
}
