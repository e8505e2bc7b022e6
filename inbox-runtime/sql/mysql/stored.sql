-- Storing messages and leasing them to workers. See ../README.md for the format.

-- name: find_copies
-- Finds the stored messages and claims that the consumer $1 has under these ids. One more row, whose last column is 1,
-- says that some of them have dead letters.
SELECT message_id, status, payload, message_type, 0 FROM {messages}
WHERE consumer_name = $1 AND message_id IN ({ids})
UNION ALL
SELECT message_id, NULL, NULL, NULL, 1 FROM (
    SELECT message_id FROM {dead_letters} WHERE consumer_name = $1 AND message_id IN ({ids}) LIMIT 1
) AS letter
UNION ALL
SELECT message_id, NULL, payload_hash, message_type, 0 FROM {processed}
WHERE consumer_name = $1 AND message_id IN ({ids});

-- name: store
-- Stores new messages. {rows} has a `store_row` or a `store_scheduled_row` for each.
INSERT INTO {messages} (message_id, consumer_name, source, headers, payload, message_type, ordering_key,
    caused_by, created_at, is_stored, is_retry, status, stored_at, received_at, not_before, next_attempt_at)
VALUES {rows};

-- name: store_row
-- A message that is due now. {status} is `waiting` if it has an ordering key, and otherwise `pending`.
({parameters}, 0, '{status}', UTC_TIMESTAMP(6), UTC_TIMESTAMP(6), NULL, UTC_TIMESTAMP(6));

-- name: store_scheduled_row
-- A message that is due {due} microseconds after 1970.
({parameters}, 0, '{status}', UTC_TIMESTAMP(6), UTC_TIMESTAMP(6),
    TIMESTAMP '1970-01-01 00:00:00' + INTERVAL {due} MICROSECOND,
    GREATEST(UTC_TIMESTAMP(6), TIMESTAMP '1970-01-01 00:00:00' + INTERVAL {due} MICROSECOND));

-- name: due_rows
-- The clauses for up to $2 due messages of the consumer $1. The scan starts at the due time $3, in microseconds since
-- 1970, and the id $4.
FROM {messages}
WHERE status = 'pending' AND consumer_name = $1 AND is_retry = {is_retry} AND {is_subscribed}
    AND next_attempt_at <= UTC_TIMESTAMP(6)
    AND ($3 = 0 OR next_attempt_at > TIMESTAMP '1970-01-01 00:00:00' + INTERVAL $3 MICROSECOND
        OR (next_attempt_at = TIMESTAMP '1970-01-01 00:00:00' + INTERVAL $3 MICROSECOND AND id >= $4))
ORDER BY next_attempt_at, id LIMIT $2;

-- name: count_due
-- Finds the limit for `select_due`, so that it stops at its last row. MariaDB notices the end of a range only at the
-- next live index entry. During a backup, it first passes the entries of all leases since the snapshot began, which
-- costs a locking scan far more than this one.
SELECT count(*) FROM (SELECT 1 {due_rows}) AS due;

-- name: select_due
-- Selects and locks the due messages. `lease` follows in the same transaction.
SELECT id, source, headers, payload, message_type, caused_by, lost_leases,
    TIMESTAMPDIFF(MICROSECOND, NULLIF(stored_at, received_at), UTC_TIMESTAMP(6)),
    TIMESTAMPDIFF(MICROSECOND, '1970-01-01', next_attempt_at),
    TIMESTAMPDIFF(MICROSECOND,
        GREATEST(stored_at, COALESCE(not_before, stored_at), COALESCE(requested_until, stored_at)), UTC_TIMESTAMP(6)),
    -- The columns that tell the kind of row, which are read by name.
    message_id, ordering_key, rerun, origin, origin_id, recipients, declined_by,
    TIMESTAMPDIFF(MICROSECOND, '1970-01-01', created_at) AS created_at_micros,
    is_stored
{due_rows}
FOR UPDATE SKIP LOCKED;

-- name: lease
-- Leases rows to {worker} for {duration} microseconds. {nonce} is the random part of the tokens.
UPDATE {messages}
SET status = 'processing', claimed_by = {worker}, claim_token = concat('{nonce}', id),
    claimed_at = UTC_TIMESTAMP(6), next_attempt_at = UTC_TIMESTAMP(6) + INTERVAL {duration} MICROSECOND
WHERE id IN ({ids});

-- name: renew
-- Extends leases to {duration} microseconds from now. {ids} are the rows that a SELECT with SKIP LOCKED has just found
-- under their tokens.
UPDATE {messages}
SET claimed_at = UTC_TIMESTAMP(6), next_attempt_at = UTC_TIMESTAMP(6) + INTERVAL {duration} MICROSECOND
WHERE id IN ({ids});

-- name: end_lease
-- Sets a leased message to `done`, `dead` or `stopped` in the worker's transaction. The head of an ordering key keeps
-- `claimed_at` until the next message has been made pending.
UPDATE {messages}
SET status = '{status}', next_attempt_at = UTC_TIMESTAMP(6), claimed_by = NULL, claim_token = NULL,
    claimed_at = CASE WHEN ordering_key IS NOT NULL AND '{status}' <> 'stopped' THEN claimed_at END,
    done_at = CASE WHEN ordering_key IS NULL AND '{status}' = 'done' THEN UTC_TIMESTAMP(6) END
WHERE id = {id} AND claim_token = '{token}';

-- name: mark_done
-- Marks leased messages as done whose claims are already committed. {ids} are the rows that a SELECT with SKIP LOCKED
-- has just found under their tokens.
UPDATE {messages}
SET status = 'done', next_attempt_at = UTC_TIMESTAMP(6), claimed_by = NULL, claim_token = NULL,
    claimed_at = CASE WHEN ordering_key IS NOT NULL THEN claimed_at END,
    done_at = CASE WHEN ordering_key IS NULL THEN UTC_TIMESTAMP(6) END
WHERE id IN ({ids});
