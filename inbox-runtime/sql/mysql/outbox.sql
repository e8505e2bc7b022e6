-- The relay's reads and updates of the outbox. The INSERT is in `inbox-core`. See ../README.md for the format.
-- The updates skip rows that were resent, whose outcomes `db/tables/outbox/resend.rs` records.

-- name: take_pending
-- Reads the oldest new messages, with payloads of up to {small} bytes. One is ready unless its ordering key is blocked.
-- {except} is empty, or a condition that skips the messages for the broker.
-- The status is a range so that only the index on (status, id) has this order. With `=`, the planner can choose the
-- primary key and read the sent rows first. `!` sorts before every character of a name, so no other status is in range.
SELECT id, destination, ordering_key, headers, CASE WHEN length(payload) <= {small} THEN payload END AS small, attempts,
    TIMESTAMPDIFF(MICROSECOND, unroutable_since, UTC_TIMESTAMP(6)) AS unroutable_for,
    length(payload) AS bytes, blocked_key,
    CASE WHEN (SELECT 1 FROM {outbox} AS blocked WHERE blocked.blocked_key = taken.ordering_key LIMIT 1) IS NULL
        THEN 1 ELSE 0 END AS is_ready, tenant, is_local, caused_by, message_id, message_type,
    TIMESTAMPDIFF(MICROSECOND, '1970-01-01', created_at) AS created_at_micros
FROM {outbox} AS taken
WHERE status BETWEEN 'pending' AND 'pending!' AND status <> 'sent' {except}
ORDER BY status, id LIMIT {limit};

-- name: take_due
-- Reads scheduled and failed messages that are due. {since} is the condition at which the scan starts.
-- {except} is empty, or a condition that skips some messages.
SELECT id, destination, ordering_key, headers, CASE WHEN length(payload) <= {small} THEN payload END AS small, attempts,
    TIMESTAMPDIFF(MICROSECOND, unroutable_since, UTC_TIMESTAMP(6)) AS unroutable_for,
    length(payload) AS bytes, blocked_key,
    1 AS is_ready, tenant, is_local, caused_by, message_id, message_type,
    TIMESTAMPDIFF(MICROSECOND, '1970-01-01', created_at) AS created_at_micros
FROM {outbox} AS taken
WHERE next_attempt_at <= UTC_TIMESTAMP(6) AND {since} {except}
    -- A row with a later version's status may have a due time too. COALESCE keeps the scan on the index of due times.
    AND COALESCE(status, '') IN ('scheduled', 'waiting')
ORDER BY next_attempt_at LIMIT {limit};

-- name: take_blocked
-- Reads the first messages of a blocked ordering key. One statement joins this for up to 64 keys with UNION ALL.
SELECT * FROM (
    SELECT id, destination, ordering_key, headers, CASE WHEN length(payload) <= {small} THEN payload END AS small, attempts,
        TIMESTAMPDIFF(MICROSECOND, unroutable_since, UTC_TIMESTAMP(6)) AS unroutable_for,
        length(payload) AS bytes, blocked_key,
        CASE WHEN status = 'waiting' AND (next_attempt_at IS NULL OR next_attempt_at <= UTC_TIMESTAMP(6))
            THEN 1 ELSE 0 END AS is_ready, tenant, is_local, caused_by, message_id, message_type,
        TIMESTAMPDIFF(MICROSECOND, '1970-01-01', created_at) AS created_at_micros
    FROM {outbox} WHERE blocked_key = {key}
    ORDER BY id LIMIT {limit}
) AS blocked;

-- name: record_sent_unblocked
-- Marks confirmed messages as sent, except those of blocked ordering keys. Most rounds need no other update.
-- COALESCE and length() keep these updates off the indexes on `status` and `blocked_key`. Without them, MariaDB updated
-- 100 of 1,100 rows through the status index, and waited there for a transaction that had published and not yet
-- committed.
UPDATE {outbox} SET status = 'sent', sent_at = UTC_TIMESTAMP(6), blocked_key = NULL, next_attempt_at = NULL
WHERE id IN ({ids}) AND resent_at IS NULL AND COALESCE(status, '') <> 'sent' AND length(blocked_key) IS NULL;

-- name: record_sent
-- Marks confirmed messages as sent.
UPDATE {outbox} SET status = 'sent', sent_at = UTC_TIMESTAMP(6), blocked_key = NULL, next_attempt_at = NULL
WHERE id IN ({ids}) AND resent_at IS NULL AND COALESCE(status, '') <> 'sent';

-- name: record_postponed
-- Postpones messages by {delay} microseconds and blocks their ordering keys. `created_at` moves so that a requested
-- delay does not count as lag. It comes first, because the server assigns from left to right.
UPDATE {outbox}
SET created_at = CASE WHEN status = 'scheduled' THEN next_attempt_at ELSE created_at END,
    status = 'waiting', blocked_key = ordering_key, next_attempt_at = UTC_TIMESTAMP(6) + INTERVAL {delay} MICROSECOND
WHERE id IN ({ids}) AND resent_at IS NULL AND COALESCE(status, '') <> 'sent';

-- name: record_retry
-- Like `record_postponed`, and counts the failure $1.
UPDATE {outbox}
SET created_at = CASE WHEN status = 'scheduled' THEN next_attempt_at ELSE created_at END,
    status = 'waiting', blocked_key = ordering_key, next_attempt_at = UTC_TIMESTAMP(6) + INTERVAL {delay} MICROSECOND,
    attempts = attempts + 1, failure = $1,
    unroutable_since = CASE WHEN {is_unroutable} THEN COALESCE(unroutable_since, UTC_TIMESTAMP(6)) END
WHERE id IN ({ids}) AND resent_at IS NULL AND COALESCE(status, '') <> 'sent';

-- name: record_dead
-- Records the permanent failure $1.
UPDATE {outbox}
SET status = 'dead', attempts = attempts + 1, failure = $1, blocked_key = CASE WHEN {blocks_key} THEN ordering_key END,
    next_attempt_at = NULL, unroutable_since = NULL
WHERE id IN ({ids}) AND resent_at IS NULL AND COALESCE(status, '') <> 'sent';

-- name: record_blocked
-- Queues messages behind an earlier one with the same ordering key.
UPDATE {outbox} SET status = 'waiting', blocked_key = ordering_key, next_attempt_at = NULL
WHERE id IN ({ids}) AND resent_at IS NULL AND COALESCE(status, '') <> 'sent';
