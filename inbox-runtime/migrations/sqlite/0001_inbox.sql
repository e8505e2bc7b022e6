-- Claims: one row per (consumer, message) that was processed. The primary key is the deduplication key.
-- `received_at` is the time of the claim, or the message's creation time if that is later.
-- `claim_nonce` is a random number that identifies the transaction that wrote the claim.
-- `rerun` names the last rerun that took effect. A rerun is an operator's request to run a processed message again.
CREATE TABLE inbox_processed_messages (
    message_id     TEXT NOT NULL CHECK (message_id <> ''),
    consumer_name  TEXT NOT NULL CHECK (consumer_name <> ''),
    received_at    TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    message_type   TEXT,
    correlation_id TEXT,
    payload_hash   BLOB,
    claim_nonce    INTEGER,
    rerun          TEXT,
    PRIMARY KEY (message_id, consumer_name)
) WITHOUT ROWID;
CREATE INDEX inbox_processed_messages_received_at ON inbox_processed_messages (consumer_name, received_at);

-- Messages that failed permanently. `status` is one of:
--
--   open        waits for an operator, and blocks copies of its message
--   replayed    was queued again at replayed_at; another failure reopens it
--   discarded   lost its message at discarded_at, and still blocks copies
--   superseded  discarded too, but blocks nothing, because it or another entry with its id was replayed
--
-- `rerun`, here and in the messages table, names the rerun that the row belongs to, if any.
-- `created_at`, here and in the messages table, is the message's creation time, if its consumer reads one.
-- `tenant` is also part of `message_id`, but a dead letter may have no valid id.
-- A discard replaces the message with `payload_hash`.
-- `erased_at`, here, in the messages table and in the outbox, is when the payload, headers and error were emptied.
-- `cause` is a hash of the consumer, the reason, and the failure without its variable parts.
-- `hook_ran_at` is set in the transaction of the handler's dead-letter hook, so that the hook commits only once.
-- `caused_by`, here and in the messages table, is set for a local message that a handler published. See the outbox.
-- Without a consumer, `recipients` lists the consumers of the source, each of which gets a row in a replay.
CREATE TABLE inbox_dead_letters (
    id              INTEGER PRIMARY KEY AUTOINCREMENT,
    entry_key       BLOB NOT NULL UNIQUE,
    source          TEXT NOT NULL,
    recipients      TEXT,
    consumer_name   TEXT,
    message_id      TEXT,
    tenant          TEXT,
    caused_by       TEXT,
    message_type    TEXT,
    handler         TEXT,
    status          TEXT NOT NULL DEFAULT 'open',
    reason          TEXT NOT NULL,
    failure         TEXT NOT NULL,
    cause           TEXT,
    attempts        INTEGER NOT NULL,
    headers         TEXT NOT NULL,
    payload         BLOB NOT NULL,
    erased_at       TEXT,
    first_failed_at TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    last_failed_at  TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    discarded_at    TEXT,
    payload_hash    BLOB,
    replayed_at     TEXT,
    replays         INTEGER NOT NULL DEFAULT 0,
    hook_ran_at     TEXT,
    created_at      TEXT,
    rerun           TEXT,
    replayed_by     TEXT
);
CREATE INDEX inbox_dead_letters_blocking ON inbox_dead_letters (message_id, consumer_name)
    WHERE status NOT IN ('replayed', 'superseded');
CREATE INDEX inbox_dead_letters_all ON inbox_dead_letters (message_id);
-- Counts, lists and the purge use these. No lookup of a message states their conditions, or it could choose one
-- that looks empty in stale statistics, and read all of it. That is why the first has a redundant second term.
CREATE INDEX inbox_dead_letters_open ON inbox_dead_letters (id) WHERE status = 'open' AND discarded_at IS NULL;
CREATE INDEX inbox_dead_letters_replayed ON inbox_dead_letters (consumer_name, replayed_at)
    WHERE replayed_at IS NOT NULL AND erased_at IS NULL;
CREATE INDEX inbox_dead_letters_discarded ON inbox_dead_letters (consumer_name, discarded_at)
    WHERE discarded_at IS NOT NULL;

-- Failed attempts per (consumer, message). The row is deleted when the message succeeds.
-- `starts` counts attempts that began and never reported a result, which is how crashes are detected.
CREATE TABLE inbox_attempts (
    message_id      TEXT NOT NULL,
    consumer_name   TEXT NOT NULL,
    attempts        INTEGER NOT NULL,
    first_failed_at TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    last_failed_at  TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    last_failure    TEXT NOT NULL,
    starts          INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (message_id, consumer_name)
) WITHOUT ROWID;
CREATE INDEX inbox_attempts_last_failed_at ON inbox_attempts (consumer_name, last_failed_at);

-- Stored, parked and replayed messages, one row per (consumer, message). `status` is one of:
--
--   waiting     behind an earlier message with the same consumer and ordering key
--   pending     can be leased from next_attempt_at on
--   processing  leased until next_attempt_at
--   done        processed, and kept for reruns
--   dead        dead-lettered
--   stopped     dead-lettered, and blocks its ordering key
--
-- `status` has no CHECK constraint, because a later version could not add a status without rebuilding the table.
-- `is_stored` is 1 for a message in stored mode, whose row stays when it is finished. It is 0 for a parked or replayed
-- one, whose row is then deleted, unless its handler is in stored mode.
-- `claimed_at`, `claimed_by` and `claim_token` describe the lease. A finished row keeps `claimed_at` until its ordering
-- key has advanced. If its process crashes before that, the reaper finds the key by it.
-- `is_retry` is 0 until a stored message is delayed, replayed or rerun. The two kinds of rows are leased separately.
-- Each delay resets `stored_at`, so the first one sets `delayed_since` to when the message was received or replayed.
-- For an unidentified message, it is the first failure.
-- `requested_until` is the end of the last delay that the handler asked for. Such a wait raises no alert for an hour.
-- `last_error` is why the row was last delayed, even if that cost no attempt.
--
-- `message_id` is NULL until the message is identified. Meanwhile, its rows share an `origin` and an `origin_id`:
-- `parked` and a random number, or `replayed` and the id of a dead letter. If it has yet to be routed too,
-- `recipients` lists the consumers that got a row for it, and `declined_by` those of them that do not take it.
CREATE TABLE inbox_messages (
    id              INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer_name   TEXT NOT NULL,
    message_id      TEXT,
    source          TEXT NOT NULL,
    status          TEXT NOT NULL DEFAULT 'pending',
    headers         TEXT NOT NULL,
    payload         BLOB NOT NULL,
    erased_at       TEXT,
    stored_at       TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    next_attempt_at TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    claimed_at      TEXT,
    claimed_by      TEXT,
    claim_token     TEXT,
    ordering_key    TEXT,
    message_type    TEXT,
    received_at     TEXT,
    not_before      TEXT,
    done_at         TEXT,
    delayed_since   TEXT,
    requested_until TEXT,
    is_stored       INTEGER NOT NULL DEFAULT 0,
    is_retry        INTEGER NOT NULL DEFAULT 1,
    lost_leases     INTEGER NOT NULL DEFAULT 0,
    created_at      TEXT,
    rerun           TEXT,
    caused_by       TEXT,
    origin          TEXT,
    origin_id       INTEGER,
    recipients      TEXT,
    declined_by     TEXT,
    last_error      TEXT,
    UNIQUE (message_id, consumer_name)
);
CREATE INDEX inbox_messages_due ON inbox_messages (consumer_name, is_retry, next_attempt_at, id) WHERE status = 'pending';
CREATE INDEX inbox_messages_claimed ON inbox_messages (claimed_at) WHERE claimed_at IS NOT NULL;
CREATE INDEX inbox_messages_order ON inbox_messages (consumer_name, ordering_key, status, id)
    WHERE ordering_key IS NOT NULL AND status >= 'pending';
CREATE INDEX inbox_messages_done_at ON inbox_messages (consumer_name, done_at) WHERE done_at IS NOT NULL;
CREATE INDEX inbox_messages_stopped ON inbox_messages (id) WHERE status = 'stopped';
CREATE INDEX inbox_messages_origin ON inbox_messages (origin_id) WHERE origin_id IS NOT NULL;
CREATE INDEX inbox_messages_caused_by ON inbox_messages (caused_by) WHERE caused_by IS NOT NULL;

-- Named locks. A transaction takes one by locking its row.
CREATE TABLE IF NOT EXISTS inbox_locks (
    name TEXT NOT NULL PRIMARY KEY
);

-- One row per change made by an operator. Each new row deletes those that are older than 90 days.
--
-- The `rerun_` columns are set only for a rerun of stored messages, whose `audit_id` the operator chose. An interrupted
-- rerun continues after `rerun_position`. These rows never expire. Deleting one makes its id available again.
CREATE TABLE IF NOT EXISTS inbox_audit (
    audit_id        TEXT NOT NULL,
    actor           TEXT NOT NULL,
    action          TEXT NOT NULL,
    result          TEXT,
    started_at      TEXT NOT NULL,
    finished_at     TEXT,
    rerun_reason    TEXT,
    rerun_filter    TEXT,
    rerun_messages  INTEGER,
    rerun_position  INTEGER,
    PRIMARY KEY (audit_id)
);

CREATE INDEX IF NOT EXISTS inbox_audit_started_at ON inbox_audit (started_at);

-- Published messages, which the relay sends to the broker in the order of `id`. `status` is one of:
--
--   pending    not tried yet
--   scheduled  published with a delay, until next_attempt_at
--   waiting    for a retry, or behind an earlier row with the same blocked_key
--   dead       failed permanently; stays until an operator retries or discards it
--   sent       confirmed by the broker, and kept until the purge
--
-- A resend sets `resent_at`. Until it ends, the status is `resending`, and `sent_at` is moved to `first_sent_at`.
-- `tenant` is also part of `ordering_key` and `blocked_key`, but not of `message_id`.
-- `caused_by` is the id and tenant of the handled message. Only operators search it, so it has no index.
-- A row with `is_local` is not for the broker. The relay moves it to the messages table, so it is never `sent`.
-- A row without `headers` was written with plain SQL. Only such a row has a `message_type`.
-- A BLOB never equals the same text, so neither the relay nor an operator would find its row again.
CREATE TABLE inbox_outbox (
    id               INTEGER PRIMARY KEY AUTOINCREMENT,
    message_id       TEXT NOT NULL,
    tenant           TEXT,
    caused_by        TEXT,
    destination      TEXT NOT NULL,
    is_local         INTEGER NOT NULL DEFAULT 0,
    ordering_key     TEXT,
    message_type     TEXT,
    headers          TEXT,
    payload          BLOB NOT NULL,
    erased_at        TEXT,
    created_at       TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    status           TEXT NOT NULL DEFAULT 'pending',
    blocked_key      TEXT,
    next_attempt_at  TEXT,
    attempts         INTEGER NOT NULL DEFAULT 0,
    failure          TEXT,
    unroutable_since TEXT,
    first_sent_at    TEXT,
    resent_at        TEXT,
    sent_at          TEXT,
    CONSTRAINT bind_text_not_bytes CHECK ('blob' NOT IN (typeof(message_id), typeof(destination), typeof(ordering_key)))
);
CREATE INDEX inbox_outbox_unsent ON inbox_outbox (status, id) WHERE status <> 'sent';
CREATE INDEX inbox_outbox_blocked ON inbox_outbox (blocked_key, id) WHERE blocked_key IS NOT NULL;
CREATE INDEX inbox_outbox_due ON inbox_outbox (next_attempt_at) WHERE next_attempt_at IS NOT NULL;
CREATE INDEX inbox_outbox_sent_at ON inbox_outbox (sent_at) WHERE sent_at IS NOT NULL;

-- Results of external calls, one row per step of a (consumer, message). A row without a `result` is the lease of
-- the process that is making the call.
CREATE TABLE inbox_steps (
    message_id    TEXT NOT NULL,
    consumer_name TEXT NOT NULL,
    step          TEXT NOT NULL,
    result        BLOB,
    payload_hash  BLOB,
    leased_by     TEXT NOT NULL,
    leased_until  TEXT NOT NULL,
    written_at    TEXT NOT NULL,
    PRIMARY KEY (message_id, consumer_name, step)
);
CREATE INDEX inbox_steps_written_at ON inbox_steps (consumer_name, written_at);

-- JSON documents for operators. `kind` is one of:
--
--   process    the latest counters and health of one process
--   history    the activity of all processes during 10 seconds, a minute or a quarter of an hour
--   checkpoint the newest part of the history, and the counters that it includes; the next merge is due at expires_at
--   trends     each consumer's recent backlog, and since when it has been behind
--   counts     the number of unfinished messages, as of the last merge
--   verdict    the alerts as of the last merge, without error texts; each process adds them to its health
--   purge      where the purge continues among the rows that it has kept; its next run is due at expires_at
--   tables     the latest table statistics; the next are due at expires_at
--   gap        the latest messages that a source missed in one stream or partition; never expires
--   cleared    the last such gap that an operator cleared; never expires
CREATE TABLE inbox_reports (
    kind       TEXT NOT NULL,
    name       TEXT NOT NULL,
    report     TEXT NOT NULL,
    written_at TEXT NOT NULL,
    expires_at TEXT NOT NULL,
    PRIMARY KEY (kind, name)
);

-- One row per consumer, written when an inbox starts.
-- `id_rules` is a JSON array with the id rule of each subscription. Every purge uses the retention in this row, which
-- only grows until an operator resets it.
-- The claim of a message that was created before `watermark` may have been purged.
-- Only PostgreSQL uses `partitioned_from`, `partition_secs` and `partition_ranges`.
-- `standbys` is a JSON object with the standbys that the consumer's processes and all relays wait for, on PostgreSQL.
-- Each process closes the consumer's circuit breakers when `breaker_closed_at` changes.
CREATE TABLE inbox_consumers (
    consumer_name            TEXT NOT NULL PRIMARY KEY,
    id_rules                 TEXT NOT NULL,
    processed_retention_secs INTEGER,
    stored_retention_secs    INTEGER,
    retention_reset_at       TEXT,
    watermark                TEXT,
    partitioned_from         TEXT,
    partition_secs           INTEGER,
    partition_ranges         TEXT,
    standbys                 TEXT,
    breaker_closed_at        TEXT,
    paused_at                TEXT,
    paused_by                TEXT
);

-- The outbox's record: one row, which relays write when they start. `brokers` is a JSON array with the accepted names
-- of its broker. The retention, the watermark and the standbys work like those of a consumer.
CREATE TABLE inbox_relay (
    id                  INTEGER NOT NULL PRIMARY KEY CHECK (id = 1),
    brokers             TEXT,
    sent_retention_secs INTEGER,
    retention_reset_at  TEXT,
    watermark           TEXT,
    standbys            TEXT
);

-- One row with a random name for this installation, which goes into idempotency keys and outgoing message ids. It is
-- created with the tables, so that every backup of them has it.
CREATE TABLE inbox_namespace (
    id        INTEGER NOT NULL PRIMARY KEY CHECK (id = 1),
    namespace TEXT NOT NULL
);
INSERT INTO inbox_namespace (id, namespace) VALUES (1, lower(hex(randomblob(16))));

-- One row per migration that was applied. Each migration records itself, so it does not matter which tool runs it.
-- `min_version` is the oldest version that may use the tables afterward. A release whose last migration is older
-- refuses to start, because it would misread the rows.
CREATE TABLE _inbox_migrations (
    version     INTEGER PRIMARY KEY,
    min_version INTEGER NOT NULL,
    applied_at  TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))
);

-- This must be the last statement.
INSERT INTO _inbox_migrations (version, min_version) VALUES (1, 1);
