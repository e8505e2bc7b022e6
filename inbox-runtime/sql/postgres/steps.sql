-- Steps. See ../README.md for the format. Each statement serves a group of messages. `(SELECT $1)` hides their
-- number, so that the server keeps one plan for all groups.

-- name: find_new
-- Returns the positions of the messages that {probe}, from ../shared/steps.sql, finds no row for.
PREPARE {name} (text[], text[], integer[], text[], bigint[]) AS
SELECT asked.place - 1
FROM unnest((SELECT $1), $2, $3, $4, $5) WITH ORDINALITY AS asked (id, consumer, has_row, key, created, place)
WHERE {probe} IS NULL;

-- name: write_steps
-- Leases the steps that have no result in $8, and stores the others' results with their payload hashes $9, even if their
-- leases were lost. The first result wins. $5 is the duration of the leases in microseconds. It also sets the
-- transaction's timeouts $6 and $7, and does the work of `writable`, which saves three statements.
--
-- Returns a step's result and payload hash, if it has them, and its lease. Returns no row if another attempt has that.
-- A lease that was written in the future counts as expired, because the clock has since been set back.
-- A row that already has a result is rewritten, so that COMMIT makes that result durable too.
PREPARE {name} (text[], text[], text[], text[], bigint, integer, integer, bytea[], bytea[]) AS
INSERT INTO {steps} AS found (message_id, consumer_name, step, leased_by, leased_until, written_at, result, payload_hash)
SELECT id, consumer, step, token, statement_timestamp() + $5 * interval '1 microsecond', statement_timestamp(), result, hash
FROM unnest((SELECT $1), $2, $3, $4, $8, $9) AS asked (id, consumer, step, token, result, hash)
WHERE (SELECT concat({unless_read_only}, {flush_commit}, set_config('lock_timeout', $6::text, true),
    set_config('idle_in_transaction_session_timeout', $7::text, true))) IS NOT NULL
ON CONFLICT (message_id, consumer_name, step) DO UPDATE SET
    leased_by = excluded.leased_by,
    leased_until = excluded.leased_until,
    result = COALESCE(found.result, excluded.result),
    payload_hash = CASE WHEN found.result IS NULL THEN excluded.payload_hash ELSE found.payload_hash END,
    written_at = CASE WHEN found.result IS NULL THEN excluded.written_at ELSE found.written_at END
WHERE excluded.result IS NOT NULL OR found.result IS NOT NULL OR found.leased_by = excluded.leased_by
    OR found.leased_until <= excluded.written_at OR found.written_at > excluded.leased_until
RETURNING message_id, consumer_name, step, encode(result, 'hex'), encode(payload_hash, 'hex'), leased_by;
