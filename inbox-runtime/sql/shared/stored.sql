-- Storing messages and leasing them to workers. See ../README.md for the format.

-- name: is_asked
-- A fragment that compares a column with the {ids}.
IN ({ids})

-- name: find_copies
-- Finds the stored messages and claims that the consumer $1 has under these ids. One more row, whose last column is 1,
-- says that some of them have dead letters.
SELECT message_id, status, payload, message_type, 0 FROM {messages}
WHERE consumer_name = $1 AND message_id @is_asked
UNION ALL
SELECT message_id, NULL, NULL, NULL, 1 FROM (
    SELECT message_id FROM {dead_letters} WHERE consumer_name = $1 AND message_id @is_asked LIMIT 1
) AS letter
UNION ALL
SELECT message_id, NULL, payload_hash, message_type, 0 FROM {processed}
WHERE consumer_name = $1 AND message_id @is_asked;

-- name: renew
-- Extends the leases of {rows} to {duration} microseconds from now.
UPDATE {messages} SET claimed_at = @now, next_attempt_at = @now_plus({duration}) WHERE {rows};

-- name: end_lease
-- Sets the leased {rows} to `done`, `dead` or `stopped`. The head of an ordering key keeps `claimed_at` until the next
-- message has been made pending. A follower has none, and needs none. `key.rs` explains the values of `is_stored`.
UPDATE {messages}
SET status = '{status}', next_attempt_at = @now, claimed_by = NULL, claim_token = NULL,
    claimed_at = CASE WHEN ordering_key IS NOT NULL AND '{status}' <> 'stopped' THEN claimed_at END,
    done_at = CASE WHEN (ordering_key IS NULL OR claimed_at IS NULL) AND '{status}' = 'done' THEN @now END,
    is_stored = CASE WHEN '{status}' = 'stopped' AND is_stored = 2 THEN 3 ELSE is_stored END
WHERE {rows};

-- The rest is for databases without arrays. PostgreSQL has `store` and `lease` instead.

-- name: insert_rows
-- Stores new messages. {rows} has a `new_row` or a `scheduled_row` for each.
INSERT INTO {messages} (message_id, consumer_name, source, message_type, headers, payload, caused_by, ordering_key,
    created_at, is_stored, is_retry, status, stored_at, received_at, not_before, next_attempt_at)
VALUES {rows};

-- name: new_row
-- A message that is due now. {status} is `waiting` if it has an ordering key, and otherwise `pending`.
({parameters}, 0, '{status}', @now, @now, NULL, @now);

-- name: scheduled_row
-- A message that is due {due} microseconds after 1970.
({parameters}, 0, '{status}', @now, @now, @from_epoch({due}), @greatest(@now, @from_epoch({due})));

-- name: insert_retries
-- Parks inline messages that have been tried, with their ordering keys. {rows} is a list of `retry_row`.
INSERT INTO {messages} (message_id, consumer_name, source, message_type, headers, payload, caused_by, ordering_key,
    last_error, created_at, is_stored, status, next_attempt_at, delayed_since, requested_until)
VALUES {rows};

-- name: retry_row
({parameters}, 'waiting', @now_plus({delay}), @now_plus(-{age}),
    CASE WHEN {is_requested} = 1 THEN @now_plus({delay}) END)

-- name: due_rows
-- The clauses for up to $2 due messages of the consumer $1.
FROM {messages}
WHERE status = 'pending' AND consumer_name = $1 AND is_retry = {is_retry} AND {is_subscribed}
    AND @is_reached(next_attempt_at) AND @scan_start
ORDER BY next_attempt_at, id LIMIT $2;

-- name: scan_start
-- The scan starts at the due time $3, in microseconds since 1970, and the id $4.
($3 = 0 OR next_attempt_at > @from_epoch($3) OR (next_attempt_at = @from_epoch($3) AND id >= $4))

-- name: scan_position
@to_epoch(next_attempt_at)

-- name: has_attempts
-- Reading this with the lease saves the claim of each new message its lookup of the history.
(SELECT 1 FROM {attempts} AS counted
    WHERE counted.message_id = {messages}.message_id AND counted.consumer_name = {messages}.consumer_name) AS has_attempts

-- name: leased_columns
id, source, headers, payload, message_type, caused_by, lost_leases,
    @age(NULLIF(stored_at, received_at)) AS waited, @scan_position AS due_at,
    @age(@greatest(stored_at, COALESCE(not_before, stored_at), COALESCE(requested_until, stored_at))) AS age,
    @has_attempts,
    -- The columns that tell the kind of row, which are read by name.
    message_id, ordering_key, rerun, origin, origin_id, recipients, declined_by,
    @to_epoch(created_at) AS created_at_micros, is_stored

-- name: followers
-- Selects the first waiting rows of an ordering key, and whether each may run with its head. With `=` on the status,
-- PostgreSQL could read other keys' rows.
SELECT * FROM (
    SELECT @leased_columns,
        CASE WHEN status = 'waiting' AND is_retry = 0 AND @is_reached(next_attempt_at)
            AND (claim_token IS NULL OR claim_token = concat('{nonce}', id)) THEN 1 ELSE 0 END AS may_follow
    FROM {messages}
    WHERE consumer_name = {consumer} AND ordering_key = {key} AND status >= 'pending' AND status >= 'waiting'
    ORDER BY status, id LIMIT {limit}
) AS followers

-- name: select_due
-- Selects and locks the due messages. `lease_rows` follows in the same transaction.
SELECT @leased_columns
{due_rows}
@skip_locked;

-- name: lease_rows
-- Leases rows to {worker} for {duration} microseconds. {nonce} is the random part of the tokens.
UPDATE {messages}
SET status = 'processing', claimed_by = {worker}, claim_token = concat('{nonce}', id),
    claimed_at = @now, next_attempt_at = @now_plus({duration})
WHERE id IN ({ids});
