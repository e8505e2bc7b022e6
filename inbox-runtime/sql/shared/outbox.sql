-- The relay's reads and updates of the outbox. The INSERT is in `inbox-core`. See ../README.md for the format.
-- The updates skip rows that were resent, whose outcomes `db/tables/outbox/resend.rs` records.

-- name: outbox_columns
-- A fragment with the columns of a message, whose payload is left out if it has more than {small} bytes.
id, destination, ordering_key, headers, CASE WHEN length(payload) <= {small} THEN payload END AS small, attempts,
@age(unroutable_since) AS unroutable_for, length(payload) AS bytes, blocked_key, tenant, is_local, caused_by,
message_id, message_type, @to_epoch(created_at) AS created_at_micros

-- name: is_pending
-- The status is a range so that only the index on (status, id) has this order. With `=`, the planner can choose the
-- primary key and read the sent rows first. `!` sorts before every character of a name, so no other status is in range.
status BETWEEN 'pending' AND 'pending!'

-- name: take_pending
-- Reads the oldest new messages. One is ready unless its ordering key is blocked.
-- {except} is empty, or a condition that skips the messages for the broker.
-- With EXISTS and its default settings, PostgreSQL reads the whole table to find the blocked keys for a simplified form
-- of this query: 44 ms instead of 0.5 for 100,000 rows.
SELECT @outbox_columns,
    CASE WHEN (SELECT 1 FROM {outbox} AS blocked WHERE blocked.blocked_key = taken.ordering_key LIMIT 1) IS NULL
        THEN 1 ELSE 0 END AS is_ready
FROM {outbox} AS taken
WHERE @is_pending AND status <> 'sent' {except}
ORDER BY status, id LIMIT {limit};

-- name: outbox_scan_start
{since}

-- name: take_due
-- Reads scheduled and failed messages that are due. {except} is empty, or a condition that skips some messages.
SELECT @outbox_columns, 1 AS is_ready
FROM {outbox} AS taken
WHERE @is_reached(next_attempt_at) AND @outbox_scan_start {except}
    -- A row with a later version's status may have a due time too. COALESCE keeps the scan on the index of due times.
    AND COALESCE(status, '') IN ('scheduled', 'waiting')
ORDER BY next_attempt_at LIMIT {limit};

-- name: take_blocked
-- Reads the first messages of a blocked ordering key. One statement joins this for up to 64 keys with UNION ALL.
SELECT * FROM (
    SELECT @outbox_columns,
        CASE WHEN status = 'waiting' AND (next_attempt_at IS NULL OR @is_reached(next_attempt_at))
            THEN 1 ELSE 0 END AS is_ready
    FROM {outbox} WHERE blocked_key = {key}
    ORDER BY id LIMIT {limit}
) AS blocked;

-- name: unsent_rows
-- A fragment for the rows of the updates. COALESCE keeps those on the primary key. With stale statistics, PostgreSQL and
-- SQLite otherwise read every unsent row. MariaDB used the status index for 100 of 1,100 rows, and waited there for a
-- transaction that had published and not yet committed.
id IN ({ids}) AND resent_at IS NULL AND COALESCE(status, '') <> 'sent'

-- name: record_sent
-- Marks confirmed messages as sent.
UPDATE {outbox} SET status = 'sent', sent_at = @now, blocked_key = NULL, next_attempt_at = NULL WHERE @unsent_rows;

-- name: record_sent_unblocked
-- The same, except for the messages of blocked ordering keys. Most rounds need no other update. length() keeps MariaDB
-- off the index of blocked keys.
@record_sent AND length(blocked_key) IS NULL;

-- name: postponed
-- A fragment that postpones messages by {delay} microseconds and blocks their ordering keys. `created_at` moves so that
-- a requested delay does not count as lag. It comes first, because MySQL assigns from left to right.
created_at = CASE WHEN status = 'scheduled' THEN next_attempt_at ELSE created_at END,
status = 'waiting', blocked_key = ordering_key, next_attempt_at = @now_plus({delay})

-- name: record_postponed
UPDATE {outbox} SET @postponed WHERE @unsent_rows;

-- name: record_retry
-- Also counts the failure $1.
UPDATE {outbox}
SET @postponed, attempts = attempts + 1, failure = $1,
    unroutable_since = CASE WHEN {is_unroutable} THEN COALESCE(unroutable_since, @now) END
WHERE @unsent_rows;

-- name: record_dead
-- Records the permanent failure $1.
UPDATE {outbox}
SET status = 'dead', attempts = attempts + 1, failure = $1, blocked_key = CASE WHEN {blocks_key} THEN ordering_key END,
    next_attempt_at = NULL, unroutable_since = NULL
WHERE @unsent_rows;

-- name: record_blocked
-- Queues messages behind an earlier one with the same ordering key.
UPDATE {outbox} SET status = 'waiting', blocked_key = ordering_key, next_attempt_at = NULL WHERE @unsent_rows;
