//! The shape that the statements require of each table. The migrations are one way to create it.

use Content::{Bytes, Id, Integer, Text, Time};
use Filled::{Always, ByDefault, Sometimes, WithNow, WithSerial};

use inbox_core::__internal::{ConsumerName, MAX_ID_BYTES};
use inbox_core::schema::{TableKind, Tables};

use crate::db::values::failure_text::FailureText;

/// The values that a column must store unchanged. Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Text that must be compared exactly.
    Id(usize),
    Text(usize),
    Bytes(usize),
    Integer(usize),
    /// A point in time that does not depend on the time zone.
    Time,
}

/// How a new row gets its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Filled {
    Always,
    /// The column is NULL unless the inbox writes it.
    Sometimes,
    /// The column must have this literal as its default.
    ByDefault(&'static str),
    WithNow,
    WithSerial,
}

pub(super) type ExpectedColumn = (&'static str, Content, Filled);

pub(super) struct ExpectedTable<'a> {
    pub(super) name: &'a str,
    pub(super) columns: Vec<ExpectedColumn>,
    /// The unique keys.
    pub(super) keys: &'static [&'static [&'static str]],
    /// The column by which the purge finds a consumer's rows.
    pub(super) expires_by: Option<&'static str>,
    /// The privileges that a running inbox needs. Operator actions need more.
    pub(super) privileges: &'static [&'static str],
}

const MESSAGE_ID: Content = Id(MAX_ID_BYTES);
const CONSUMER: Content = Id(ConsumerName::MAX_BYTES);
const NAME: Content = Text(255);
const NOTE: Content = Text(FailureText::MAX_BYTES);
const HEADERS: Content = Text(1 << 30);
const PAYLOAD: Content = Bytes(1 << 30);
const IDENTITY: &[&str] = &["message_id", "consumer_name"];

pub(super) fn expected_tables(tables: &Tables) -> [ExpectedTable<'_>; 17] {
    let claims = ExpectedTable {
        name: tables.name(TableKind::Processed),
        columns: vec![
            ("message_id", MESSAGE_ID, Always),
            ("consumer_name", CONSUMER, Always),
            ("received_at", Time, WithNow),
            ("message_type", NOTE, Sometimes),
            ("correlation_id", NOTE, Sometimes),
            ("payload_hash", Bytes(8), Always),
            ("claim_nonce", Integer(8), Always),
            ("rerun", NOTE, Sometimes),
        ],
        keys: &[IDENTITY],
        expires_by: Some("received_at"),
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let dead_letters = ExpectedTable {
        name: tables.name(TableKind::DeadLetters),
        columns: vec![
            ("id", Integer(4), WithSerial),
            ("entry_key", Bytes(32), Always),
            ("source", NAME, Always),
            ("recipients", NOTE, Sometimes),
            ("consumer_name", CONSUMER, Sometimes),
            ("message_id", Id(FailureText::MAX_BYTES), Sometimes),
            ("tenant", Id(MAX_ID_BYTES), Sometimes),
            ("message_type", NOTE, Sometimes),
            ("handler", NAME, Sometimes),
            ("status", Text(10), ByDefault("'open'")),
            ("reason", Text(32), Always),
            ("failure", NOTE, Always),
            ("cause", Id(12), Sometimes),
            ("attempts", Integer(4), Always),
            ("headers", HEADERS, Always),
            ("payload", PAYLOAD, Always),
            ("erased_at", Time, Sometimes),
            ("first_failed_at", Time, Always),
            ("last_failed_at", Time, WithNow),
            ("discarded_at", Time, Sometimes),
            ("payload_hash", Bytes(8), Sometimes),
            ("replayed_at", Time, Sometimes),
            ("replayed_by", NAME, Sometimes),
            ("replays", Integer(4), ByDefault("0")),
            ("hook_ran_at", Time, Sometimes),
            ("caused_by", Id(2 * MAX_ID_BYTES), Sometimes),
            ("created_at", Time, Sometimes),
            ("rerun", NOTE, Sometimes),
        ],
        keys: &[&["id"], &["entry_key"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let attempts = ExpectedTable {
        name: tables.name(TableKind::Attempts),
        columns: vec![
            ("message_id", MESSAGE_ID, Always),
            ("consumer_name", CONSUMER, Always),
            ("attempts", Integer(4), Always),
            ("first_failed_at", Time, WithNow),
            ("last_failed_at", Time, WithNow),
            ("last_failure", NOTE, Always),
            ("starts", Integer(4), ByDefault("0")),
        ],
        keys: &[IDENTITY],
        expires_by: Some("last_failed_at"),
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let messages = ExpectedTable {
        name: tables.name(TableKind::Messages),
        columns: vec![
            ("id", Integer(4), WithSerial),
            ("consumer_name", CONSUMER, Always),
            ("message_id", MESSAGE_ID, Sometimes),
            ("source", NAME, Always),
            ("caused_by", Id(2 * MAX_ID_BYTES), Sometimes),
            ("origin", Text(10), Sometimes),
            ("origin_id", Integer(8), Sometimes),
            ("recipients", NOTE, Sometimes),
            ("declined_by", NOTE, Sometimes),
            ("last_error", NOTE, Sometimes),
            ("status", Text(10), ByDefault("'pending'")),
            ("headers", HEADERS, Always),
            ("payload", PAYLOAD, Always),
            ("erased_at", Time, Sometimes),
            ("stored_at", Time, WithNow),
            ("next_attempt_at", Time, Always),
            ("claimed_at", Time, Sometimes),
            ("claimed_by", Text(32), Sometimes),
            ("claim_token", Text(32), Sometimes),
            ("ordering_key", Id(MAX_ID_BYTES), Sometimes),
            ("message_type", NOTE, Sometimes),
            ("received_at", Time, Sometimes),
            ("not_before", Time, Sometimes),
            ("done_at", Time, Sometimes),
            ("delayed_since", Time, Sometimes),
            ("requested_until", Time, Sometimes),
            ("is_stored", Integer(4), ByDefault("0")),
            ("is_retry", Integer(4), ByDefault("1")),
            ("lost_leases", Integer(4), ByDefault("0")),
            ("created_at", Time, Sometimes),
            ("rerun", NOTE, Sometimes),
        ],
        keys: &[&["id"], IDENTITY],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let locks = ExpectedTable {
        name: tables.name(TableKind::Locks),
        columns: vec![("name", Id(255), Always)],
        keys: &[&["name"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE"],
    };
    let audit = ExpectedTable {
        name: tables.name(TableKind::Audit),
        columns: vec![
            ("audit_id", Id(255), Always),
            ("actor", NAME, Always),
            ("action", NOTE, Always),
            ("result", NOTE, Sometimes),
            ("started_at", Time, Always),
            ("finished_at", Time, Sometimes),
            ("rerun_reason", NOTE, Sometimes),
            ("rerun_filter", Text(1 << 30), Sometimes),
            ("rerun_messages", Integer(8), Sometimes),
            ("rerun_position", Integer(8), Sometimes),
        ],
        keys: &[&["audit_id"]],
        expires_by: None,
        privileges: &[],
    };
    let outbox = ExpectedTable {
        name: tables.name(TableKind::Outbox),
        columns: vec![
            ("id", Integer(8), WithSerial),
            ("message_id", MESSAGE_ID, Always),
            ("tenant", Id(MAX_ID_BYTES), Sometimes),
            ("caused_by", Id(2 * MAX_ID_BYTES), Sometimes),
            ("destination", NOTE, Always),
            ("is_local", Integer(4), ByDefault("0")),
            ("ordering_key", Id(MAX_ID_BYTES), Sometimes),
            ("message_type", NOTE, Sometimes),
            ("headers", HEADERS, Sometimes),
            ("payload", PAYLOAD, Always),
            ("erased_at", Time, Sometimes),
            ("created_at", Time, WithNow),
            ("status", Text(10), ByDefault("'pending'")),
            ("blocked_key", Id(MAX_ID_BYTES), Sometimes),
            ("next_attempt_at", Time, Sometimes),
            ("attempts", Integer(4), ByDefault("0")),
            ("failure", NOTE, Sometimes),
            ("unroutable_since", Time, Sometimes),
            ("first_sent_at", Time, Sometimes),
            ("resent_at", Time, Sometimes),
            ("sent_at", Time, Sometimes),
        ],
        keys: &[&["id"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let steps = ExpectedTable {
        name: tables.name(TableKind::Steps),
        columns: vec![
            ("message_id", MESSAGE_ID, Always),
            ("consumer_name", CONSUMER, Always),
            ("step", Id(MAX_ID_BYTES), Always),
            ("result", PAYLOAD, Sometimes),
            ("payload_hash", Bytes(8), Sometimes),
            ("leased_by", Text(32), Always),
            ("leased_until", Time, Always),
            ("written_at", Time, Always),
        ],
        keys: &[&["message_id", "consumer_name", "step"]],
        expires_by: Some("written_at"),
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let reports = ExpectedTable {
        name: tables.name(TableKind::Reports),
        columns: vec![
            ("kind", Id(32), Always),
            ("name", Id(255), Always),
            ("report", HEADERS, Always),
            ("written_at", Time, Always),
            ("expires_at", Time, Always),
        ],
        keys: &[&["kind", "name"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let consumers = ExpectedTable {
        name: tables.name(TableKind::Consumers),
        columns: vec![
            ("consumer_name", CONSUMER, Always),
            ("id_rules", Text(1 << 30), Always),
            ("processed_retention_secs", Integer(8), Sometimes),
            ("stored_retention_secs", Integer(8), Sometimes),
            ("retention_reset_at", Time, Sometimes),
            ("watermark", Time, Sometimes),
            ("partitioned_from", Time, Sometimes),
            ("partition_secs", Integer(8), Sometimes),
            ("partition_ranges", NOTE, Sometimes),
            ("standbys", NOTE, Sometimes),
            ("breaker_closed_at", Time, Sometimes),
            ("paused_at", Time, Sometimes),
            ("paused_by", NAME, Sometimes),
        ],
        keys: &[&["consumer_name"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE"],
    };
    let relay = ExpectedTable {
        name: tables.name(TableKind::Relay),
        columns: vec![
            ("id", Integer(4), Always),
            ("brokers", NOTE, Sometimes),
            ("sent_retention_secs", Integer(8), Sometimes),
            ("retention_reset_at", Time, Sometimes),
            ("watermark", Time, Sometimes),
            ("standbys", NOTE, Sometimes),
        ],
        keys: &[&["id"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE"],
    };
    let namespace = ExpectedTable {
        name: tables.name(TableKind::Namespace),
        columns: vec![("id", Integer(4), Always), ("namespace", NAME, Always)],
        keys: &[&["id"]],
        expires_by: None,
        privileges: &["SELECT"],
    };
    let builds = ExpectedTable {
        name: tables.name(TableKind::Builds),
        columns: vec![
            ("name", Id(64), Always),
            ("revision", Integer(8), Always),
            ("record", HEADERS, Always),
        ],
        keys: &[&["name"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE"],
    };
    let positions = ExpectedTable {
        name: tables.name(TableKind::Positions),
        columns: vec![
            ("source", Id(255), Always),
            ("consumer_name", CONSUMER, Always),
            ("record", HEADERS, Always),
        ],
        keys: &[&["source", "consumer_name"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE"],
    };
    let limits = ExpectedTable {
        name: tables.name(TableKind::Limits),
        columns: vec![
            ("id", Id(32), Always),
            ("limit_name", Id(255), Always),
            ("state", HEADERS, Always),
            ("written_at", Integer(8), Always),
            ("turn_after", Integer(8), Sometimes),
            ("held_until", Integer(8), Always),
            ("expires_at", Integer(8), Always),
        ],
        keys: &[&["id"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    let limit_waits = ExpectedTable {
        name: tables.name(TableKind::LimitWaits),
        columns: vec![
            ("message_id", MESSAGE_ID, Always),
            ("consumer_name", CONSUMER, Always),
            ("limit_id", Id(32), Always),
            ("limit_name", Id(255), Always),
            ("place", Integer(8), Always),
            ("written_at", Integer(8), Always),
            ("due_at", Integer(8), Always),
        ],
        keys: &[&["message_id", "consumer_name", "limit_id"]],
        expires_by: None,
        privileges: &["SELECT", "INSERT", "UPDATE", "DELETE"],
    };
    // MySQL hides a table from a user without privileges on it. If this one were optional, such a user would pass the
    // check of the version.
    let migrations = ExpectedTable {
        name: tables.name(TableKind::Migrations),
        columns: vec![
            ("version", Integer(4), Always),
            ("min_version", Integer(4), Always),
        ],
        keys: &[&["version"]],
        expires_by: None,
        privileges: &["SELECT"],
    };
    [
        claims,
        dead_letters,
        attempts,
        messages,
        locks,
        audit,
        outbox,
        steps,
        reports,
        consumers,
        relay,
        namespace,
        builds,
        positions,
        limits,
        limit_waits,
        migrations,
    ]
}
