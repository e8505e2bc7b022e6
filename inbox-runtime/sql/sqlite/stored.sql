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
({parameters}, 0, '{status}', strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), strftime('%Y-%m-%dT%H:%M:%fZ', 'now'),
    NULL, strftime('%Y-%m-%dT%H:%M:%fZ', 'now'));

-- name: store_scheduled_row
-- A message that is due {due} microseconds after 1970.
({parameters}, 0, '{status}', strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), strftime('%Y-%m-%dT%H:%M:%fZ', 'now'),
    strftime('%Y-%m-%dT%H:%M:%fZ', {due} / 1e6, 'unixepoch'),
    max(strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), strftime('%Y-%m-%dT%H:%M:%fZ', {due} / 1e6, 'unixepoch')));

-- name: due_rows
-- The clauses for up to $2 due messages of the consumer $1.
FROM {messages}
WHERE status = 'pending' AND consumer_name = $1 AND is_retry = {is_retry} AND {is_subscribed}
    AND next_attempt_at <= strftime('%Y-%m-%dT%H:%M:%fZ', 'now')
    AND (julianday(next_attempt_at, 'auto') > julianday('now')) IS NOT TRUE
ORDER BY next_attempt_at, id LIMIT $2;

-- name: select_due
-- Selects the due messages. `lease` follows in the same transaction.
-- The scan always starts at the beginning, so it returns 0 as the due time.
SELECT id, source, headers, payload, message_type, caused_by, lost_leases,
    CAST((unixepoch('subsec') - unixepoch(NULLIF(stored_at, received_at), 'auto', 'subsec')) * 1e6 AS INTEGER),
    0,
    CAST((unixepoch('subsec') - unixepoch(
        max(stored_at, COALESCE(not_before, stored_at), COALESCE(requested_until, stored_at)), 'auto', 'subsec'
    )) * 1e6 AS INTEGER),
    -- The columns that tell the kind of row, which are read by name.
    message_id, ordering_key, rerun, origin, origin_id, recipients, declined_by,
    CAST(round(unixepoch(created_at, 'subsec') * 1000) AS INTEGER) * 1000 AS created_at_micros,
    is_stored
{due_rows};

-- name: lease
-- Leases rows to {worker} for {duration} microseconds. {nonce} is the random part of the tokens.
UPDATE {messages}
SET status = 'processing', claimed_by = {worker}, claim_token = concat('{nonce}', id),
    claimed_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now'),
    next_attempt_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now', printf('%+.3f seconds', {duration} / 1e6))
WHERE id IN ({ids});

-- name: renew
-- Extends leases to {duration} microseconds from now.
UPDATE {messages}
SET claimed_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now'),
    next_attempt_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now', printf('%+.3f seconds', {duration} / 1e6))
WHERE id IN (SELECT id FROM {messages} WHERE id IN ({ids}) AND claim_token IN ({tokens}));

-- name: end_lease
-- Sets a leased message to `done`, `dead` or `stopped` in the worker's transaction. The head of an ordering key keeps
-- `claimed_at` until the next message has been made pending.
UPDATE {messages}
SET status = '{status}', next_attempt_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), claimed_by = NULL, claim_token = NULL,
    claimed_at = CASE WHEN ordering_key IS NOT NULL AND '{status}' <> 'stopped' THEN claimed_at END,
    done_at = CASE WHEN ordering_key IS NULL AND '{status}' = 'done' THEN strftime('%Y-%m-%dT%H:%M:%fZ', 'now') END
WHERE id = {id} AND claim_token = '{token}';

-- name: mark_done
-- Marks leased messages as done whose claims are already committed.
UPDATE {messages}
SET status = 'done', next_attempt_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), claimed_by = NULL, claim_token = NULL,
    claimed_at = CASE WHEN ordering_key IS NOT NULL THEN claimed_at END,
    done_at = CASE WHEN ordering_key IS NULL THEN strftime('%Y-%m-%dT%H:%M:%fZ', 'now') END
WHERE id IN (SELECT id FROM {messages} WHERE id IN ({ids}) AND claim_token IN ({tokens}));
