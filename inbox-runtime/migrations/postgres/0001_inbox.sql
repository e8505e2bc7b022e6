-- Claims: one row per (consumer, message) that was processed. The primary key is the deduplication key.
-- `received_at` is the time of the claim, or the message's creation time if that is later.
-- `claim_nonce` is a random number that identifies the transaction that wrote the claim.
-- `rerun` names the last rerun that took effect. A rerun is an operator's request to run a processed message again.
-- The columns of fixed size come first, so that rows need no padding.
-- There are no CHECK constraints, because the server would compile them for every claim.
CREATE TABLE inbox_processed_messages (
    received_at    timestamptz NOT NULL DEFAULT statement_timestamp(),
    claim_nonce    bigint,
    message_id     text COLLATE "C" NOT NULL,
    consumer_name  text COLLATE "C" NOT NULL,
    message_type   text,
    correlation_id text,
    payload_hash   bytea,
    rerun          text,
    PRIMARY KEY (message_id, consumer_name)
);
-- The purge's indexes cover every row. Their condition keeps the planner from using them to look up a message, which
-- would read all rows of its consumer: 312 pages instead of 3 for 50,000 claims.
CREATE INDEX inbox_processed_messages_received_at ON inbox_processed_messages (consumer_name, received_at)
    WHERE received_at IS NOT NULL;

-- The claims of partitioned consumers. Every copy of a message has the same creation time, so the key is still exact.
-- Each consumer has its own partitions, which the inbox creates and drops. Never add a default partition: it would
-- accept the copy of a message whose partition was dropped.
CREATE TABLE inbox_partitioned_claims (
    created_at     timestamptz NOT NULL,
    received_at    timestamptz NOT NULL DEFAULT statement_timestamp(),
    claim_nonce    bigint,
    message_id     text COLLATE "C" NOT NULL,
    consumer_name  text COLLATE "C" NOT NULL,
    message_type   text,
    correlation_id text,
    payload_hash   bytea,
    rerun          text,
    PRIMARY KEY (created_at, message_id, consumer_name)
) PARTITION BY RANGE (consumer_name, created_at);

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
    id              bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    entry_key       bytea NOT NULL UNIQUE,
    source          text NOT NULL,
    recipients      text,
    consumer_name   text COLLATE "C",
    message_id      text COLLATE "C",
    tenant          text COLLATE "C",
    caused_by       text COLLATE "C",
    message_type    text,
    handler         text,
    status          text COLLATE "C" NOT NULL DEFAULT 'open',
    reason          text NOT NULL,
    failure         text NOT NULL,
    cause           text COLLATE "C",
    attempts        integer NOT NULL,
    headers         text NOT NULL,
    payload         bytea NOT NULL,
    erased_at       timestamptz,
    first_failed_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    last_failed_at  timestamptz NOT NULL DEFAULT statement_timestamp(),
    discarded_at    timestamptz,
    payload_hash    bytea,
    replayed_at     timestamptz,
    replays         integer NOT NULL DEFAULT 0,
    hook_ran_at     timestamptz,
    created_at      timestamptz,
    rerun           text,
    replayed_by     text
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
    message_id      text COLLATE "C" NOT NULL,
    consumer_name   text COLLATE "C" NOT NULL,
    attempts        integer NOT NULL,
    first_failed_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    last_failed_at  timestamptz NOT NULL DEFAULT statement_timestamp(),
    last_failure    text NOT NULL,
    starts          integer NOT NULL DEFAULT 0,
    PRIMARY KEY (message_id, consumer_name)
);
CREATE INDEX inbox_attempts_last_failed_at ON inbox_attempts (consumer_name, last_failed_at)
    WHERE last_failed_at IS NOT NULL;

-- Stored, parked and replayed messages, one row per (consumer, message). `status` is one of:
--
--   waiting     behind an earlier message with the same consumer and ordering key
--   pending     can be leased from next_attempt_at on
--   processing  leased until next_attempt_at
--   done        processed, and kept for reruns
--   dead        dead-lettered
--   stopped     dead-lettered, and blocks its ordering key
--
-- `status` has no CHECK constraint, because the server would parse and plan it again for every statement.
-- Autovacuum runs early, because polls scan the dead index entries that leases leave.
-- `is_stored` is 1 for a message in stored mode, whose row stays when it is finished. It is 0 for a parked or replayed
-- one, whose row is then deleted, unless its handler is in stored mode.
-- `claimed_at`, `claimed_by` and `claim_token` describe the lease. A finished row keeps `claimed_at` until its ordering
-- key has advanced. If its process crashes before that, the reaper finds the key by it.
-- `is_retry` is 0 until a stored message is delayed, replayed or rerun. The two kinds of rows are leased separately.
-- Any statement that queues a finished row again must set it to 1, or the search for its key's head would skip it.
-- Each delay resets `stored_at`, so the first one sets `delayed_since` to when the message was received or replayed.
-- For an unidentified message, it is the first failure.
-- `requested_until` is the end of the last delay that the handler asked for. Such a wait raises no alert for an hour.
-- `last_error` is why the row was last delayed, even if that cost no attempt.
--
-- `message_id` is NULL until the message is identified. Meanwhile, its rows share an `origin` and an `origin_id`:
-- `parked` and a random number, or `replayed` and the id of a dead letter. If it has yet to be routed too,
-- `recipients` lists the consumers that got a row for it, and `declined_by` those of them that do not take it.
CREATE TABLE inbox_messages (
    id              bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer_name   text COLLATE "C" NOT NULL,
    message_id      text COLLATE "C",
    source          text NOT NULL,
    status          text COLLATE "C" NOT NULL DEFAULT 'pending',
    headers         text NOT NULL,
    payload         bytea NOT NULL,
    erased_at       timestamptz,
    stored_at       timestamptz NOT NULL DEFAULT statement_timestamp(),
    next_attempt_at timestamptz NOT NULL DEFAULT statement_timestamp(),
    claimed_at      timestamptz,
    claimed_by      text,
    claim_token     text,
    ordering_key    text COLLATE "C",
    message_type    text,
    received_at     timestamptz,
    not_before      timestamptz,
    done_at         timestamptz,
    delayed_since   timestamptz,
    requested_until timestamptz,
    is_stored       integer NOT NULL DEFAULT 0,
    is_retry        integer NOT NULL DEFAULT 1,
    lost_leases     integer NOT NULL DEFAULT 0,
    created_at      timestamptz,
    rerun           text,
    caused_by       text COLLATE "C",
    origin          text,
    origin_id       bigint,
    recipients      text,
    declined_by     text,
    last_error      text,
    UNIQUE (message_id, consumer_name)
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX inbox_messages_due ON inbox_messages (consumer_name, is_retry, next_attempt_at, id) WHERE status = 'pending';
CREATE INDEX inbox_messages_claimed ON inbox_messages (claimed_at) WHERE claimed_at IS NOT NULL;
CREATE INDEX inbox_messages_order ON inbox_messages (consumer_name, ordering_key, status, id)
    WHERE ordering_key IS NOT NULL AND status >= 'pending';
-- These two let the search for a key's head skip its finished messages. They are separate from the index above, because
-- counts and alerts sample that one for unfinished rows. The statement `first_row` explains their odd conditions.
CREATE INDEX inbox_messages_order_done ON inbox_messages (consumer_name, ordering_key, id)
    WHERE is_retry = 0 AND num_nulls(ordering_key, done_at) = 0;
CREATE INDEX inbox_messages_order_retries ON inbox_messages (consumer_name, ordering_key, status, id)
    WHERE is_retry = 1 AND ordering_key IS NOT NULL AND status > 'done';
CREATE INDEX inbox_messages_done_at ON inbox_messages (consumer_name, done_at) WHERE done_at IS NOT NULL;
CREATE INDEX inbox_messages_stopped ON inbox_messages (id) WHERE status = 'stopped';
CREATE INDEX inbox_messages_origin ON inbox_messages (origin_id) WHERE origin_id IS NOT NULL;
CREATE INDEX inbox_messages_caused_by ON inbox_messages (caused_by) WHERE caused_by IS NOT NULL;

-- Named locks. A transaction takes one by locking its row.
CREATE TABLE IF NOT EXISTS inbox_locks (
    name text COLLATE "C" NOT NULL PRIMARY KEY
);

-- One row per change made by an operator. Each new row deletes those that are older than 90 days.
--
-- The `rerun_` columns are set only for a rerun of stored messages, whose `audit_id` the operator chose. An interrupted
-- rerun continues after `rerun_position`. These rows never expire. Deleting one makes its id available again.
CREATE TABLE IF NOT EXISTS inbox_audit (
    audit_id        text COLLATE "C" NOT NULL,
    actor           text NOT NULL,
    action          text NOT NULL,
    result          text,
    started_at      timestamptz NOT NULL,
    finished_at     timestamptz,
    rerun_reason    text,
    rerun_filter    text,
    rerun_messages  bigint,
    rerun_position  bigint,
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
CREATE TABLE inbox_outbox (
    id               bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    message_id       text COLLATE "C" NOT NULL,
    tenant           text COLLATE "C",
    caused_by        text COLLATE "C",
    destination      text NOT NULL,
    is_local         integer NOT NULL DEFAULT 0,
    ordering_key     text COLLATE "C",
    message_type     text,
    headers          text,
    payload          bytea NOT NULL,
    erased_at        timestamptz,
    created_at       timestamptz NOT NULL DEFAULT statement_timestamp(),
    status           text COLLATE "C" NOT NULL DEFAULT 'pending',
    blocked_key      text COLLATE "C",
    next_attempt_at  timestamptz,
    attempts         integer NOT NULL DEFAULT 0,
    failure          text,
    unroutable_since timestamptz,
    first_sent_at    timestamptz,
    resent_at        timestamptz,
    sent_at          timestamptz
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX inbox_outbox_unsent ON inbox_outbox (status, id) WHERE status <> 'sent';
CREATE INDEX inbox_outbox_blocked ON inbox_outbox (blocked_key, id) WHERE blocked_key IS NOT NULL;
CREATE INDEX inbox_outbox_due ON inbox_outbox (next_attempt_at) WHERE next_attempt_at IS NOT NULL;
CREATE INDEX inbox_outbox_sent_at ON inbox_outbox (sent_at) WHERE sent_at IS NOT NULL;

-- Results of external calls, one row per step of a (consumer, message). A row without a `result` is the lease of
-- the process that is making the call.
CREATE TABLE inbox_steps (
    message_id    text COLLATE "C" NOT NULL,
    consumer_name text COLLATE "C" NOT NULL,
    step          text COLLATE "C" NOT NULL,
    result        bytea,
    payload_hash  bytea,
    leased_by     text NOT NULL,
    leased_until  timestamptz NOT NULL,
    written_at    timestamptz NOT NULL,
    PRIMARY KEY (message_id, consumer_name, step)
);
CREATE INDEX inbox_steps_written_at ON inbox_steps (consumer_name, written_at) WHERE written_at IS NOT NULL;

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
    kind       text COLLATE "C" NOT NULL,
    name       text COLLATE "C" NOT NULL,
    report     text NOT NULL,
    written_at timestamptz NOT NULL,
    expires_at timestamptz NOT NULL,
    PRIMARY KEY (kind, name)
);

-- One row per consumer, written when an inbox starts.
-- `id_rules` is a JSON array with the id rule of each subscription. Every purge uses the retention in this row, which
-- only grows until an operator resets it.
-- The claim of a message that was created before `watermark` may have been purged.
-- Messages that were created at or after `partitioned_from` are claimed in partitions of `partition_secs` each.
-- `partition_ranges` is a JSON array with the periods that have had a partition, so that a lost one is noticed.
-- `standbys` is a JSON object with the standbys that the consumer's processes and all relays wait for, on PostgreSQL.
-- Each process closes the consumer's circuit breakers when `breaker_closed_at` changes.
CREATE TABLE inbox_consumers (
    consumer_name            text COLLATE "C" NOT NULL PRIMARY KEY,
    id_rules                 text NOT NULL,
    processed_retention_secs bigint,
    stored_retention_secs    bigint,
    retention_reset_at       timestamptz,
    watermark                timestamptz,
    partitioned_from         timestamptz,
    partition_secs           bigint,
    partition_ranges         text,
    standbys                 text,
    breaker_closed_at        timestamptz,
    paused_at                timestamptz,
    paused_by                text
);

-- The outbox's record: one row, which relays write when they start. `brokers` is a JSON array with the accepted names
-- of its broker. The retention, the watermark and the standbys work like those of a consumer.
CREATE TABLE inbox_relay (
    id                  integer NOT NULL PRIMARY KEY CHECK (id = 1),
    brokers             text,
    sent_retention_secs bigint,
    retention_reset_at  timestamptz,
    watermark           timestamptz,
    standbys            text
);

-- One row with a random name for this installation, which goes into idempotency keys and outgoing message ids. It is
-- created with the tables, so that every backup of them has it.
CREATE TABLE inbox_namespace (
    id        integer NOT NULL PRIMARY KEY CHECK (id = 1),
    namespace text NOT NULL
);
INSERT INTO inbox_namespace (id, namespace) VALUES (1, gen_random_uuid()::text);

-- One row per migration that was applied. Each migration records itself, so it does not matter which tool runs it.
-- `min_version` is the oldest version that may use the tables afterward. A release whose last migration is older
-- refuses to start, because it would misread the rows.
CREATE TABLE _inbox_migrations (
    version     bigint PRIMARY KEY,
    min_version bigint NOT NULL,
    applied_at  timestamptz NOT NULL DEFAULT now()
);

-- This must be the last statement.
INSERT INTO _inbox_migrations (version, min_version) VALUES (1, 1);
