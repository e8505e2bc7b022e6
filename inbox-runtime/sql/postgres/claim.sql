-- The claim and the fence, which run for every message. See ../README.md for the format.
--
-- These statements use PREPARE, not the driver's cache, so that they can share a round trip with BEGIN and COMMIT.
--
-- * Each row is one text, because every column costs the driver allocations. The id comes last, as it can contain
--   anything.
-- * MARK identifies the transaction that wrote a claim: its id, and its time, because ids are reused after a crash.
-- * An array is written `(SELECT $1)`, because a planner that sees its length plans again on every call.
-- * `message_id <> ANY (array_fill(..))` is true at the first comparison, but the planner expects hundreds for each
--   row. Without it, a plan made while the table is small would scan all claims until the next ANALYZE.
-- * `pg_advisory_unlock_all()` is part of the session cleanup. As a separate SELECT it would cost more than the rest.

-- name: claim
-- Claims one message. Returns `won CTID MARK .. / ID`, or no row for a duplicate. A won claim also applies the
-- handler's settings, at half the cost of SET statements.
-- $1 message id, $2 consumer, $3 message type, $4 correlation id, $5 payload hash in hex.
PREPARE {name} (text, text, text, text, text) AS
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash)
VALUES ($1, $2, $3, $4, decode($5, 'hex'))
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING concat('won ', ctid, ' ', xmin, '-', encode(timestamptz_send(received_at), 'hex'), ' ', pg_advisory_unlock_all(),
    set_config('lock_timeout', {lock_timeout}, true), {worker_settings},
    '/ ', message_id);

-- name: claim_many
-- Claims several messages of the consumer $2. Returns `won CTID MARK / ID` for each claim that is won.
PREPARE {name} (text[], text, text[], text[], text[]) AS
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash)
SELECT id, $2, type, correlation, decode(hash, 'hex')
FROM unnest((SELECT $1), (SELECT $3), (SELECT $4), (SELECT $5)) AS claim (id, type, correlation, hash)
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING concat('won ', ctid, ' ', xmin, '-', encode(timestamptz_send(received_at), 'hex'),
    (SELECT pg_advisory_unlock_all()), ' / ', message_id);

-- name: history
-- Finds the failed attempts, the open dead letter and the parked copy of the message $1 of the consumer $2. Usually
-- returns no row. It is not part of the claim, because the claim may have waited for the transaction that stored the
-- dead letter, and only a new snapshot shows it.
PREPARE {name} (text, text) AS
SELECT concat('counted ', attempts, ' ', starts, ' / ', message_id) FROM {attempts}
WHERE message_id = $1 AND consumer_name = $2
UNION ALL
SELECT 'dead / ' || message_id FROM {dead_letters}
WHERE message_id = $1 AND consumer_name = $2
    AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision')
UNION ALL
SELECT 'parked / ' || message_id FROM {messages}
WHERE message_id = $1 AND consumer_name = $2 AND status IN ('waiting', 'pending', 'processing');

-- name: history_many
-- Like `history`, for several messages.
PREPARE {name} (text[], text) AS
SELECT concat('counted ', attempts, ' ', starts, ' / ', message_id) FROM {attempts}
WHERE message_id = ANY ((SELECT $1)::text[]) AND consumer_name = $2
UNION ALL
SELECT 'dead / ' || message_id FROM {dead_letters}
WHERE message_id = ANY ((SELECT $1)::text[]) AND consumer_name = $2
    AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision')
UNION ALL
SELECT 'parked / ' || message_id FROM {messages}
WHERE message_id = ANY ((SELECT $1)::text[]) AND consumer_name = $2 AND status IN ('waiting', 'pending', 'processing');

-- name: leased_history
-- Like `history`, for a message that was leased from the database and so is known to have a row.
PREPARE {name} (text, text) AS
SELECT concat('counted ', attempts, ' ', starts, ' / ', message_id) FROM {attempts}
WHERE message_id = $1 AND consumer_name = $2
UNION ALL
SELECT 'dead / ' || message_id FROM {dead_letters}
WHERE message_id = $1 AND consumer_name = $2
    AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision');

-- name: leased_history_many
-- Like `leased_history`, for several messages.
PREPARE {name} (text[], text) AS
SELECT concat('counted ', attempts, ' ', starts, ' / ', message_id) FROM {attempts}
WHERE message_id = ANY ((SELECT $1)::text[]) AND consumer_name = $2
UNION ALL
SELECT 'dead / ' || message_id FROM {dead_letters}
WHERE message_id = ANY ((SELECT $1)::text[]) AND consumer_name = $2
    AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision');

-- name: existing
-- Confirms duplicates. Returns `exists SECONDS HASH` or `absent` for each id in $1. This is a subquery, because with a
-- join the planner would scan the table.
PREPARE {name} (text[], text) AS
SELECT concat(pg_advisory_unlock_all(), COALESCE(
    (SELECT concat('exists ', date_part('epoch', now() - received_at), ' ', encode(payload_hash, 'hex'))
     FROM {processed}
     WHERE message_id = asked.id AND consumer_name = $2 AND message_id <> ANY (array_fill(''::varchar, '{1000}'))),
    'absent'))
FROM unnest((SELECT $1)) WITH ORDINALITY AS asked (id, position)
ORDER BY position;

-- name: fence
-- Returns `fenced ..` if the claim at the ctid $1 belongs to the open transaction. Otherwise it divides by zero,
-- because only an error stops the COMMIT that follows. It also restores two settings that a handler may have changed,
-- so that the COMMIT is durable and leaves a read-only session.
PREPARE {name} (tid) AS
SELECT concat('fenced ',
    1 / ((SELECT true FROM {processed}
          WHERE ctid = $1 AND xmin = xid(pg_current_xact_id())
              AND message_id <> ANY (array_fill(''::varchar, '{1000}'))) IS TRUE)::int,
    set_config('synchronous_commit', {synchronous_commit}, true),
    set_config('default_transaction_read_only', 'on', false));

-- name: fence_many
-- Like `fence`, for several claims.
PREPARE {name} (tid[]) AS
SELECT concat('fenced ',
    1 / ((SELECT count(*) = cardinality($1) FROM {processed}
          WHERE ctid = ANY (ARRAY (SELECT unnest($1))) AND xmin = xid(pg_current_xact_id())
              AND message_id <> ANY (array_fill(''::varchar, '{1000}'))) IS TRUE)::int,
    set_config('synchronous_commit', {synchronous_commit}, true),
    set_config('default_transaction_read_only', 'on', false));

-- name: response
-- Saves the response $2, in hex, with the claim at the ctid $1.
PREPARE {name} (tid, text) AS
UPDATE {processed} SET response = decode($2, 'hex')
WHERE ctid = $1 AND message_id <> ANY (array_fill(''::varchar, '{1000}'));

-- name: committed_mark
-- Reads the MARK of a claim, to resolve an in-doubt commit.
SELECT concat(xmin, '-', encode(timestamptz_send(received_at), 'hex')) FROM {processed}
WHERE message_id = $1 AND consumer_name = $2;
