-- MariaDB and MySQL commit each of these statements separately, so each one must be safe to run again.

-- Claims: one row per (consumer, message) that was processed. The primary key is the deduplication key.
-- `received_at` is the time of the claim, or the message's creation time if that is later.
-- `claim_nonce` is a random number that identifies the transaction that wrote the claim.
-- `rerun` names the last rerun that took effect. A rerun is an operator's request to run a processed message again.
CREATE TABLE IF NOT EXISTS inbox_processed_messages (
    message_id     VARBINARY(255) NOT NULL CHECK (message_id <> ''),
    consumer_name  VARBINARY(255) NOT NULL CHECK (consumer_name <> ''),
    received_at    DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    message_type   TEXT,
    correlation_id TEXT,
    payload_hash   VARBINARY(8),
    claim_nonce    BIGINT UNSIGNED,
    rerun          TEXT,
    PRIMARY KEY (message_id, consumer_name),
    KEY inbox_processed_messages_received_at (consumer_name, received_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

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
CREATE TABLE IF NOT EXISTS inbox_dead_letters (
    id              BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    entry_key       VARBINARY(64) NOT NULL UNIQUE,
    source          TEXT NOT NULL,
    recipients      TEXT,
    consumer_name   VARBINARY(255),
    message_id      VARBINARY(8000),
    tenant          VARBINARY(255),
    caused_by       VARBINARY(510),
    message_type    TEXT,
    handler         TEXT,
    status          VARCHAR(16) NOT NULL DEFAULT 'open',
    reason          VARCHAR(255) NOT NULL,
    failure         TEXT NOT NULL,
    cause           VARBINARY(32),
    attempts        INT NOT NULL,
    headers         LONGTEXT NOT NULL,
    payload         LONGBLOB NOT NULL,
    erased_at       DATETIME(6),
    first_failed_at DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    last_failed_at  DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    discarded_at    DATETIME(6),
    payload_hash    VARBINARY(64),
    replayed_at     DATETIME(6),
    replays         INT NOT NULL DEFAULT 0,
    hook_ran_at     DATETIME(6),
    created_at      DATETIME(6),
    rerun           TEXT,
    replayed_by     TEXT,
    KEY inbox_dead_letters_blocking (message_id(255), consumer_name, status),
    KEY inbox_dead_letters_open (discarded_at, status),
    KEY inbox_dead_letters_replayed (erased_at, consumer_name, replayed_at),
    KEY inbox_dead_letters_discarded (consumer_name, discarded_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- Failed attempts per (consumer, message). The row is deleted when the message succeeds.
-- `starts` counts attempts that began and never reported a result, which is how crashes are detected.
CREATE TABLE IF NOT EXISTS inbox_attempts (
    message_id      VARBINARY(255) NOT NULL,
    consumer_name   VARBINARY(255) NOT NULL,
    attempts        INT NOT NULL,
    first_failed_at DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    last_failed_at  DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    last_failure    TEXT NOT NULL,
    starts          INT NOT NULL DEFAULT 0,
    PRIMARY KEY (message_id, consumer_name),
    KEY inbox_attempts_last_failed_at (consumer_name, last_failed_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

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
CREATE TABLE IF NOT EXISTS inbox_messages (
    id              BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    consumer_name   VARBINARY(255) NOT NULL,
    message_id      VARBINARY(255),
    source          TEXT NOT NULL,
    status          VARCHAR(16) NOT NULL DEFAULT 'pending',
    headers         LONGTEXT NOT NULL,
    payload         LONGBLOB NOT NULL,
    erased_at       DATETIME(6),
    stored_at       DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    next_attempt_at DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    claimed_at      DATETIME(6),
    claimed_by      TEXT,
    claim_token     VARCHAR(255),
    ordering_key    VARBINARY(255),
    message_type    TEXT,
    received_at     DATETIME(6),
    not_before      DATETIME(6),
    done_at         DATETIME(6),
    delayed_since   DATETIME(6),
    requested_until DATETIME(6),
    is_stored       INT NOT NULL DEFAULT 0,
    is_retry        INT NOT NULL DEFAULT 1,
    lost_leases     INT NOT NULL DEFAULT 0,
    created_at      DATETIME(6),
    rerun           TEXT,
    caused_by       VARBINARY(510),
    origin          VARCHAR(16),
    origin_id       BIGINT,
    recipients      TEXT,
    declined_by     TEXT,
    last_error      TEXT,
    UNIQUE (message_id, consumer_name),
    KEY inbox_messages_due (status, consumer_name, is_retry, next_attempt_at),
    KEY inbox_messages_claimed (status, claimed_at),
    KEY inbox_messages_order (ordering_key, consumer_name, status, id),
    KEY inbox_messages_origin (origin_id),
    KEY inbox_messages_caused_by (caused_by),
    KEY inbox_messages_done_at (consumer_name, done_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- Named locks. A transaction takes one by locking its row.
CREATE TABLE IF NOT EXISTS inbox_locks (
    name VARBINARY(255) NOT NULL PRIMARY KEY
) ENGINE = InnoDB;

-- One row per change made by an operator. Each new row deletes those that are older than 90 days.
--
-- The `rerun_` columns are set only for a rerun of stored messages, whose `audit_id` the operator chose. An interrupted
-- rerun continues after `rerun_position`. These rows never expire. Deleting one makes its id available again.
CREATE TABLE IF NOT EXISTS inbox_audit (
    audit_id        VARBINARY(255) NOT NULL,
    actor           TEXT NOT NULL,
    action          TEXT NOT NULL,
    result          TEXT,
    started_at      DATETIME(6) NOT NULL,
    finished_at     DATETIME(6),
    rerun_reason    TEXT,
    rerun_filter    LONGTEXT,
    rerun_messages  BIGINT,
    rerun_position  BIGINT,
    PRIMARY KEY (audit_id),
    KEY inbox_audit_started_at (started_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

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
CREATE TABLE IF NOT EXISTS inbox_outbox (
    id               BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    message_id       VARBINARY(255) NOT NULL,
    tenant           VARBINARY(255),
    caused_by        VARBINARY(510),
    destination      TEXT NOT NULL,
    is_local         INT NOT NULL DEFAULT 0,
    ordering_key     VARBINARY(255),
    message_type     TEXT,
    headers          LONGTEXT,
    payload          LONGBLOB NOT NULL,
    erased_at        DATETIME(6),
    created_at       DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    status           VARCHAR(16) NOT NULL DEFAULT 'pending',
    blocked_key      VARBINARY(255),
    next_attempt_at  DATETIME(6),
    attempts         INT NOT NULL DEFAULT 0,
    failure          TEXT,
    unroutable_since DATETIME(6),
    first_sent_at    DATETIME(6),
    resent_at        DATETIME(6),
    sent_at          DATETIME(6),
    KEY inbox_outbox_unsent (status, id),
    KEY inbox_outbox_blocked (blocked_key, id),
    KEY inbox_outbox_due (next_attempt_at),
    KEY inbox_outbox_sent_at (sent_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- Results of external calls, one row per step of a (consumer, message). A row without a `result` is the lease of
-- the process that is making the call.
CREATE TABLE IF NOT EXISTS inbox_steps (
    message_id    VARBINARY(255) NOT NULL,
    consumer_name VARBINARY(255) NOT NULL,
    step          VARBINARY(255) NOT NULL,
    result        LONGBLOB,
    payload_hash  VARBINARY(8),
    leased_by     VARCHAR(32) NOT NULL,
    leased_until  DATETIME(6) NOT NULL,
    written_at    DATETIME(6) NOT NULL,
    PRIMARY KEY (message_id, consumer_name, step),
    KEY inbox_steps_written_at (consumer_name, written_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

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
CREATE TABLE IF NOT EXISTS inbox_reports (
    kind       VARBINARY(32) NOT NULL,
    name       VARBINARY(255) NOT NULL,
    report     LONGTEXT NOT NULL,
    written_at DATETIME(6) NOT NULL,
    expires_at DATETIME(6) NOT NULL,
    PRIMARY KEY (kind, name)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- One row per consumer, written when an inbox starts.
-- `id_rules` is a JSON array with the id rule of each subscription. Every purge uses the retention in this row, which
-- only grows until an operator resets it.
-- The claim of a message that was created before `watermark` may have been purged.
-- Only PostgreSQL uses `partitioned_from`, `partition_secs` and `partition_ranges`.
-- `standbys` is a JSON object with the standbys that the consumer's processes and all relays wait for, on PostgreSQL.
-- Each process closes the consumer's circuit breakers when `breaker_closed_at` changes.
CREATE TABLE IF NOT EXISTS inbox_consumers (
    consumer_name            VARBINARY(255) NOT NULL PRIMARY KEY,
    id_rules                 LONGTEXT NOT NULL,
    processed_retention_secs BIGINT,
    stored_retention_secs    BIGINT,
    retention_reset_at       DATETIME(6),
    watermark                DATETIME(6),
    partitioned_from         DATETIME(6),
    partition_secs           BIGINT,
    partition_ranges         TEXT,
    standbys                 TEXT,
    breaker_closed_at        DATETIME(6),
    paused_at                DATETIME(6),
    paused_by                TEXT
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- The outbox's record: one row, which relays write when they start. `brokers` is a JSON array with the accepted names
-- of its broker. The retention, the watermark and the standbys work like those of a consumer.
CREATE TABLE IF NOT EXISTS inbox_relay (
    id                  INT NOT NULL PRIMARY KEY CHECK (id = 1),
    brokers             TEXT,
    sent_retention_secs BIGINT,
    retention_reset_at  DATETIME(6),
    watermark           DATETIME(6),
    standbys            TEXT
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- One row with a random name for this installation, which goes into idempotency keys and outgoing message ids. It is
-- created with the tables, so that every backup of them has it.
CREATE TABLE IF NOT EXISTS inbox_namespace (
    id        INT NOT NULL PRIMARY KEY CHECK (id = 1),
    namespace TEXT NOT NULL
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
INSERT INTO inbox_namespace (id, namespace) VALUES (1, UUID()) ON DUPLICATE KEY UPDATE id = id;

-- One row per migration that was applied. Each migration records itself, so it does not matter which tool runs it.
-- `min_version` is the oldest version that may use the tables afterward. A release whose last migration is older
-- refuses to start, because it would misread the rows.
CREATE TABLE IF NOT EXISTS _inbox_migrations (
    version     BIGINT NOT NULL PRIMARY KEY,
    min_version BIGINT NOT NULL,
    applied_at  DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6))
) ENGINE = InnoDB;

-- This must be the last statement.
INSERT IGNORE INTO _inbox_migrations (version, min_version) VALUES (1, 1);
