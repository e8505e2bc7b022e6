-- The claim and the fence. See ../README.md for the format.
--
-- A successful first delivery runs `claim` and `fence`, and `head` if it has an ordering key. These statements use
-- PREPARE, not the driver's cache, so that they can share a round trip with BEGIN and COMMIT.
--
-- A placeholder that is named after a setting is the value that the pool gives it. If the pool does not set it, that is
-- NULL, which makes `set_config` reset the setting. {citus_guard} is empty without Citus.
--
-- {unless_read_only} divides by zero if the application's own transactions would be read-only, because an operator has
-- set `default_transaction_read_only`. Ours say READ WRITE to get past `guard`, and would get past the operator too.
-- Each therefore evaluates this first: with its claims, which costs no statement, or else in `writable`.
--
-- {flush_commit} raises `synchronous_commit` from `off` to `local`, because an ack or a call may rest on the commit.
-- Both share one column, because the driver allocates for each.

-- name: writable
PREPARE {name} AS SELECT concat({unless_read_only}, {flush_commit});

-- name: claim
-- Claims one message. Inserts no row for a duplicate. It also does the work of `claimed`, which saves a statement.
-- $1 message id, $2 consumer, $3 message type, $4 correlation id, $5 payload hash, $6 nonce.
-- {and_lock} takes an advisory lock on the nonce, on servers where another connection must find and end the transaction.
--
-- The lookup adds about 13% to a small message's server time. Forcing it to use the index would take four more
-- statements. If the plan scans a small table instead, autovacuum's next ANALYZE replaces it once the table has grown.
PREPARE {name} (text, text, text, text, bytea, bigint) AS
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce)
VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING pg_current_xact_id(),
    EXISTS (SELECT FROM {dead_letters} WHERE message_id = $1 AND consumer_name = $2){and_lock},
    set_config('lock_timeout', {lock_timeout}, true), concat({unless_read_only}, {flush_commit});

-- name: claim_unpartitioned
-- Like `claim`, for a message with the creation time $7, in seconds since 1970. Only for READ COMMITTED. The session
-- chooses between this statement and the next, and `boundaries` confirms that choice.
PREPARE {name} (text, text, text, text, bytea, bigint, float8) AS
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce, received_at)
VALUES ($1, $2, $3, $4, $5, $6, GREATEST(statement_timestamp(), to_timestamp($7)))
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING pg_current_xact_id(),
    EXISTS (SELECT FROM {dead_letters} WHERE message_id = $1 AND consumer_name = $2){and_lock},
    set_config('lock_timeout', {lock_timeout}, true), concat({unless_read_only}, {flush_commit});

-- name: claim_partitioned
PREPARE {name} (text, text, text, text, bytea, bigint, float8) AS
INSERT INTO {partitioned} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce, created_at)
VALUES ($1, $2, $3, $4, $5, $6, to_timestamp($7))
ON CONFLICT (created_at, message_id, consumer_name) DO NOTHING
RETURNING pg_current_xact_id(),
    EXISTS (SELECT FROM {dead_letters} WHERE message_id = $1 AND consumer_name = $2){and_lock},
    set_config('lock_timeout', {lock_timeout}, true), concat({unless_read_only}, {flush_commit});

-- name: claim_many
-- Claims several messages of the consumer $2, and returns the ids of those that are new. The hashes are in hex.
PREPARE {name} (text[], text, text[], text[], text[], bigint) AS
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce)
SELECT id, $2, type, correlation, decode(hash, 'hex'), $6
FROM unnest($1, $3, $4, $5) AS claim (id, type, correlation, hash)
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING message_id{and_lock};

-- name: claim_timed
-- Like `claim_many`, for messages with the creation times $7, in microseconds since 1970. The consumer's record decides
-- which table gets each claim. If the record has just changed, the partition is missing and the statement fails.
--
-- Above READ COMMITTED, `boundaries` has this statement's snapshot, and misses a purge that has committed since. That
-- snapshot still shows the purged claim, so the last condition looks for it. Recent messages skip that lookup, because
-- it makes serializable transactions conflict.
PREPARE {name} (text[], text, text[], text[], text[], bigint, bigint[]) AS
WITH claim AS (
    SELECT claim.id, claim.type, claim.correlation, decode(claim.hash, 'hex') AS hash,
        to_timestamp(claim.created / 1e6) AS created_at, recorded.partitioned_from, recorded.processed_retention_secs
    FROM unnest($1, $3, $4, $5, $7) AS claim (id, type, correlation, hash, created)
        LEFT JOIN {consumers} AS recorded ON recorded.consumer_name = $2
), partitioned AS (
    INSERT INTO {partitioned} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce,
        created_at)
    SELECT id, $2, type, correlation, hash, $6, created_at FROM claim WHERE created_at >= partitioned_from
    ON CONFLICT (created_at, message_id, consumer_name) DO NOTHING
    RETURNING message_id
), unpartitioned AS (
    INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce,
        received_at)
    SELECT id, $2, type, correlation, hash, $6, GREATEST(statement_timestamp(), created_at) FROM claim
    WHERE (created_at >= partitioned_from) IS NOT TRUE AND (
        current_setting('transaction_isolation') = 'read committed'
        OR created_at > statement_timestamp() - processed_retention_secs * interval '0.5 seconds'
        OR (SELECT 1 FROM {processed} WHERE message_id = claim.id AND consumer_name = $2) IS NULL
    )
    ON CONFLICT (message_id, consumer_name) DO NOTHING
    RETURNING message_id
)
SELECT message_id{and_lock} FROM (TABLE partitioned UNION ALL TABLE unpartitioned) AS won;

-- name: claimed
-- Follows `claim_many` and `claim_timed`. Identifies the transaction for the fence, and replaces the claim's lock
-- timeout with the handler's: $1, or else the pool's.
-- It also tells whether any of the messages $2 has a dead letter of the consumer $3. `(SELECT $2)` hides their number,
-- so that the server keeps one plan for all groups.
PREPARE {name} (text, text[], text) AS
SELECT pg_current_xact_id_if_assigned(),
    (SELECT true FROM unnest((SELECT $2)) AS claim (id),
        LATERAL (SELECT FROM {dead_letters} WHERE message_id = claim.id AND consumer_name = $3 LIMIT 1) AS letter
        LIMIT 1),
    set_config('lock_timeout', COALESCE($1, {lock_timeout}), true),
    concat({unless_read_only}, {flush_commit});

-- name: fence
-- Returns $1 if that is the id of the open transaction. Otherwise it divides by zero, because only an error stops the
-- COMMIT that follows. No argument of `num_nulls` is ever NULL. The condition only evaluates them, which saves up to 1%
-- of a small message's server time compared with returning them.
--
-- Behind a pooler, it is planned for each message. As a procedure it would take a third of the time, but the handler may
-- have switched to a role that cannot call one.
PREPARE {name} (xid8) AS
SELECT $1 WHERE 0 = num_nulls(
    1 / CASE WHEN pg_current_xact_id_if_assigned() = $1 THEN 1 ELSE 0 END, @guard_commit{then});

-- name: guard_commit
-- Does the work of `guard`, but COMMIT and its deferred triggers still belong to the handler. A local value hides the
-- session's until the transaction ends, and the server evaluates arguments from left to right. So each nested call reads
-- the handler's value, gives the session the pool's, and then sets the handler's again as a local value.
-- {stronger_level} maps two levels of `synchronous_commit` to the stronger one, so a handler can only raise it.
-- Behind a pooler, the session is not ours to change. {is_local} is then true, and {guard_session} is empty.
set_config('synchronous_commit', {stronger_level}
    -> current_setting('synchronous_commit')
    ->> set_config('synchronous_commit', {synchronous_commit}, {is_local}), true){guard_session}{citus_guard}

-- name: guard_session
, set_config('role', current_setting('role'), set_config('role', {role}, false) IS NOT NULL),
set_config('client_encoding', 'UTF8', false),
set_config('default_transaction_read_only', 'on', false)

-- name: as_inbox
-- Precedes any statements between the fence and COMMIT. Saves the handler's role and planner settings, and replaces them
-- with the pool's role and index scans. `fence_for_leases` is the fence with this in {then}, which saves a statement.
set_config('inbox.role', current_setting('role'), true),
set_config('inbox.enable_seqscan', current_setting('enable_seqscan'), true),
set_config('inbox.plan_cache_mode', current_setting('plan_cache_mode'), true),
set_config('role', {role}, true),
set_config('enable_seqscan', 'off', true),
set_config('plan_cache_mode', 'force_generic_plan', true)

-- name: as_handler
-- Restores the handler's settings for its deferred triggers.
set_config('role', current_setting('inbox.role'), true),
set_config('enable_seqscan', current_setting('inbox.enable_seqscan'), true),
set_config('plan_cache_mode', current_setting('inbox.plan_cache_mode'), true)

-- name: begin_bookkeeping
PREPARE {name} AS SELECT WHERE 0 < num_nulls(@as_inbox);

-- name: end_bookkeeping
PREPARE {name} AS SELECT WHERE 0 < num_nulls(@as_handler);

-- name: guard
-- Sets the only session settings that the guarantee depends on, in case a handler or the application has changed them.
-- Table names are qualified, so `search_path` is not among them. Only the inbox's transactions are READ WRITE, so a
-- handler that ends the transaction can no longer write.
SELECT
    set_config('role', {role}, false),
    set_config('client_encoding', 'UTF8', false),
    set_config('synchronous_commit', {synchronous_commit}, false),
    set_config('default_transaction_read_only', 'on', false){citus_guard};

-- name: history
-- Finds the failed attempts and blocking dead letters of the messages $1 of the consumer $2, and their parked copies if
-- $3. It is not part of the claim, because the claim may have waited for the transaction that stored the dead letter,
-- and only a new snapshot shows it.
-- A row with a later version's status counts as parked, or a copy would run the message that it holds back.
-- A duplicate skips the dead letters, because its id may have any number of collisions.
PREPARE {name} (text[], text, boolean) AS
SELECT message_id, 'counted', attempts, starts FROM {attempts}
WHERE message_id = ANY ($1) AND consumer_name = $2
UNION ALL
SELECT asked.id, 'dead', 0, 0 FROM unnest((SELECT $1)) AS asked (id), LATERAL (
    SELECT FROM {dead_letters} WHERE message_id = asked.id AND consumer_name = $2 AND {is_blocking} LIMIT 1
) AS letter
WHERE {may_have_won}
UNION ALL
SELECT message_id, 'parked', 0, 0 FROM {messages}
WHERE $3 AND message_id = ANY ($1) AND consumer_name = $2 AND status NOT IN ('done', 'dead', 'stopped');

-- name: head
-- Follows the claims of inline messages that keep the order of their keys $2. Returns the first unfinished row that the
-- consumer $1 has under each of them.
PREPARE {name} (text, text[]) AS
SELECT asked.key, head.status, head.is_retry FROM unnest((SELECT $2)) AS asked (key), LATERAL ({first_row}) AS head;

-- name: existing
-- Confirms duplicates. Returns the id, the payload hash, the age in microseconds and the type of each claim that
-- exists. If the server has synchronous standbys, a claim can be visible before they have it. The last column then
-- writes to the WAL, which makes the COMMIT wait for them.
PREPARE {name} (text[], text) AS
SELECT message_id, encode(payload_hash, 'hex'),
    (date_part('epoch', statement_timestamp() - received_at) * 1000000)::bigint, message_type,
    CASE WHEN current_setting('synchronous_standby_names') <> ''
        THEN pg_logical_emit_message(true, 'inbox', '') IS NULL END
FROM {processed}
WHERE message_id = ANY ($1) AND consumer_name = $2;

-- name: existing_timed
-- Like `existing`, for messages with the creation times {times}, which range from {first} to {last}. It is not prepared,
-- because a generic plan locks every partition.
SELECT id, encode(payload_hash, 'hex'),
    (date_part('epoch', statement_timestamp() - received_at) * 1000000)::bigint, message_type,
    (SELECT pg_logical_emit_message(true, 'inbox', '') IS NULL WHERE current_setting('synchronous_standby_names') <> '')
FROM unnest({ids}::text[], {times}::bigint[]) AS message (id, created), LATERAL (
    SELECT payload_hash, received_at, message_type FROM {partitioned}
    WHERE message_id = message.id AND consumer_name = {consumer} AND created_at = to_timestamp(message.created / 1e6)
        AND created_at BETWEEN {first} AND {last}
    UNION ALL
    SELECT payload_hash, received_at, message_type FROM {processed}
    WHERE message_id = message.id AND consumer_name = {consumer}
    LIMIT 1
) AS claim;

-- name: adopt_claim
-- Identifies the transaction of a rerun that has locked an existing claim, and restores the pool's lock timeout.
SELECT pg_current_xact_id(), pg_try_advisory_xact_lock({nonce}), set_config('lock_timeout', {lock_timeout}, true),
    concat({unless_read_only}, {flush_commit});

-- name: boundaries
-- Like `watermark`, in the round trip of the claims. It also reads the time from which claims are partitioned.
-- `date_part` avoids the slow numeric arithmetic of `extract`, and is exact to the microsecond until the year 2106.
PREPARE {name} (text) AS
SELECT (date_part('epoch', watermark) * 1000000)::bigint, (date_part('epoch', partitioned_from) * 1000000)::bigint
FROM {consumers} WHERE consumer_name = $1;
