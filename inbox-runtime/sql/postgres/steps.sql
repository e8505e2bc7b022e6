-- Steps. See ../README.md for the format. The other databases build these statements in `src/db/tables/steps.rs`.
--
-- Both statements find their row through ON CONFLICT, which always uses the primary key, so their plans do not depend
-- on the table's size. They rewrite a row that already has a result, so that COMMIT makes that result durable too.
-- $1 message id, $2 consumer, $3 step, $4 lease token, $5 lease duration.

-- name: lease_step
-- Returns the step's result and payload hash, or NULLs if it is now leased, or no row if another attempt has the lease.
-- A lease that was written in the future counts as expired, because the clock has since been set back.
PREPARE {name} (text, text, text, text, interval) AS
INSERT INTO {steps} AS found (message_id, consumer_name, step, leased_by, leased_until, written_at)
VALUES ($1, $2, $3, $4, statement_timestamp() + $5, statement_timestamp())
ON CONFLICT (message_id, consumer_name, step) DO UPDATE SET
    leased_by = excluded.leased_by,
    leased_until = excluded.leased_until,
    written_at = CASE WHEN found.result IS NULL THEN excluded.written_at ELSE found.written_at END
WHERE found.result IS NOT NULL OR found.leased_by = excluded.leased_by
    OR found.leased_until <= excluded.written_at OR found.written_at > excluded.leased_until
RETURNING encode(result, 'hex'), encode(payload_hash, 'hex');

-- name: store_step
-- Stores the result $6 with the payload hash $7, even if the lease was lost. The first result wins, and is returned.
-- The lease's duration is in microseconds.
INSERT INTO {steps} AS found (message_id, consumer_name, step, leased_by, leased_until, written_at, result, payload_hash)
VALUES ($1, $2, $3, $4, statement_timestamp() + $5 * interval '1 microsecond', statement_timestamp(), $6, $7)
ON CONFLICT (message_id, consumer_name, step) DO UPDATE SET
    result = COALESCE(found.result, excluded.result),
    payload_hash = CASE WHEN found.result IS NULL THEN excluded.payload_hash ELSE found.payload_hash END,
    written_at = CASE WHEN found.result IS NULL THEN excluded.written_at ELSE found.written_at END
RETURNING encode(result, 'hex'), encode(payload_hash, 'hex');
