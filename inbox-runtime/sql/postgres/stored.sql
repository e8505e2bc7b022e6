-- What PostgreSQL does differently from ../shared/stored.sql. See ../README.md for the format.

-- name: is_asked
-- The subquery hides the number of ids. If the planner sees 500, it scans a table of 50,000 claims, which takes 50 ms
-- instead of 3.
= ANY ((SELECT {ids}::text[])::text[])

-- name: store
-- Stores new messages. The values are arrays, because the server takes longer to plan a list than to run it.
-- {compress} chooses lz4 for the transaction if it can. PostgreSQL's default method takes most of a large message's time.
INSERT INTO {messages} (message_id, consumer_name, source, headers, payload, message_type, ordering_key,
    caused_by, created_at, is_stored, is_retry, status, stored_at, received_at, not_before, next_attempt_at)
SELECT id, consumer, source, headers, payload, type, key, caused_by, to_timestamp(created / 1e6), is_stored, 0,
    CASE WHEN key IS NULL THEN 'pending' ELSE 'waiting' END, statement_timestamp(), statement_timestamp(),
    timestamptz 'epoch' + due * interval '1 microsecond',
    GREATEST(statement_timestamp(), timestamptz 'epoch' + due * interval '1 microsecond')
FROM unnest($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)
    AS new (id, consumer, source, headers, payload, type, key, caused_by, due, created, is_stored)
WHERE {compress}
RETURNING id;

-- name: lease_settings
-- Runs before `advance` and `lease`, in their transaction. The statistics of a queue are always stale, so a plan must
-- not depend on them. A plan made for 10 rows takes 25 ms instead of 0.04 to find an id among 100,000.
-- Losing a lease in a crash is safe, because its token then matches no row. Losing an advance restores its
-- reminder, and the commit of the next head makes both durable. The lock timeout is $1.
PREPARE {name} (text) AS
SELECT concat(
    set_config('enable_seqscan', 'off', true),
    set_config('enable_bitmapscan', 'off', true),
    set_config('enable_sort', 'off', true),
    set_config('jit', 'off', true),
    set_config('plan_cache_mode', 'force_generic_plan', true),
    set_config('synchronous_commit', 'off', true),
    set_config('bytea_output', 'hex', true),
    set_config('lock_timeout', $1, true));

-- name: first_row
-- A subquery for the head of the ordering key `asked.key` of {consumer}, or else for its oldest waiting row.
--
-- During a `pg_dump`, every finished message leaves dead index entries as `waiting`, `pending` and `processing`.
-- Passing them took 15,000 pages after 5,000 messages of a key. First deliveries finish in the order of their ids, so
-- each of those statuses is searched from the last done one. An older unfinished row always has `is_retry = 1`.
--
-- A queue's statistics are always stale, so each condition is written to suit only one index. With `done_at IS NOT
-- NULL`, the planner could read all done rows through the purge's index. With `ordering_key = ..`, it could read the
-- primary key backward. With `status >= 'pending'`, it could look for retries among the dead entries.
SELECT id, status, is_retry FROM (
    SELECT later.*
    -- These ranges also cover `stopped`, and the statuses of a later version. The bounds have only letters, because an
    -- English collation sorts symbols first.
    FROM (VALUES ('pending', 'processing'), ('processing', 'waiting'), ('waiting', 'zz')) AS statuses (low, high),
    LATERAL (
        SELECT id, status, is_retry FROM {messages}
        WHERE consumer_name = {consumer} AND ordering_key = asked.key AND status >= 'pending' AND status < statuses.high
            AND (status, id) > (statuses.low, COALESCE((
                SELECT id FROM {messages}
                WHERE consumer_name = {consumer} AND ordering_key BETWEEN asked.key AND asked.key
                    AND is_retry = 0 AND num_nulls(ordering_key, done_at) = 0
                ORDER BY ordering_key DESC, id DESC LIMIT 1
            ), 0))
        ORDER BY status, id LIMIT 1
    ) AS later
    UNION ALL (
        SELECT id, status, is_retry FROM {messages}
        WHERE consumer_name = {consumer} AND ordering_key = asked.key
            AND is_retry = 1 AND status > 'done' AND (status, id) > ('pending', 0)
        ORDER BY status, id LIMIT 1
    )
) AS candidates
ORDER BY status, id LIMIT 1;

-- name: advance
-- Advances the ordering keys $3 of the consumer $1, and clears the reminders of their finished heads $2. A key whose
-- next row is locked keeps its reminder. A new head is placed after the time $4, in microseconds since 1970.
-- The consumer's lock must be taken by an earlier statement, so that this one sees what the last holder wrote.
-- One UPDATE changes both the old and the new heads, because starting it costs more than changing a row.
PREPARE {name} (text, bigint[], text[], bigint) AS
UPDATE {messages}
SET status = CASE WHEN status = 'waiting' THEN 'pending' ELSE status END,
    claimed_at = NULL,
    done_at = CASE WHEN status = 'done' THEN statement_timestamp() END,
    next_attempt_at = CASE
        WHEN status <> 'waiting' THEN next_attempt_at
        -- The clock may have been set back while the row waited.
        WHEN stored_at > statement_timestamp() THEN GREATEST(not_before, statement_timestamp())
        ELSE GREATEST(next_attempt_at,
            LEAST(timestamptz 'epoch' + ($4 + 1) * interval '1 microsecond', statement_timestamp()))
    END
WHERE id = ANY (ARRAY (
    SELECT unnest(ARRAY[
        first.id,
        (SELECT id FROM {messages} WHERE id = asked.id AND status IN ('done', 'dead') FOR UPDATE SKIP LOCKED)])
    FROM unnest($2, $3) AS asked (id, key)
    LEFT JOIN LATERAL ({first_row}) AS first ON first.status = 'waiting'
    WHERE first.id IS NULL OR EXISTS (SELECT FROM {messages} WHERE id = first.id FOR UPDATE SKIP LOCKED)
));

-- name: lease
-- Leases up to $2 due messages of the consumer $1 to the worker $3 for $5 microseconds. $4 is the random part of the
-- tokens. Texts are returned as bytes, which is how they are read on every database.
-- The scan starts at the due time $6, in microseconds since 1970, and the id $7. If it reaches the limit, its last row
-- returns its due time.
-- The process takes every type from the sources $8, and the types $10 from the sources $9. It can identify the messages
-- of the sources $11. $12 is 1 for retries and replays, and 0 for new messages.
PREPARE {name} (text, bigint, text, text, bigint, bigint, bigint, text[], text[], text[], text[], integer) AS
WITH due AS MATERIALIZED (
    SELECT id, next_attempt_at AS at
    FROM {messages}
    WHERE status = 'pending' AND consumer_name = $1 AND is_retry = $12 AND next_attempt_at <= statement_timestamp()
        AND (source = ANY ($8) OR (source, message_type) IN (SELECT * FROM unnest($9, $10)) OR recipients IS NOT NULL)
        AND (message_id IS NOT NULL OR source = ANY ($11))
        AND (next_attempt_at, id) >=
            (CASE WHEN $6 = 0 THEN '-infinity' ELSE timestamptz 'epoch' + $6 * interval '1 microsecond' END, $7)
    ORDER BY next_attempt_at, id LIMIT $2
    FOR UPDATE SKIP LOCKED
)
UPDATE {messages}
SET status = 'processing', claimed_by = $3, claim_token = concat($4, id),
    claimed_at = statement_timestamp(), next_attempt_at = statement_timestamp() + $5 * interval '1 microsecond'
WHERE id = ANY (ARRAY (SELECT id FROM due))
RETURNING id, convert_to(source, 'UTF8'), convert_to(headers, 'UTF8'), payload,
    convert_to(message_type, 'UTF8'), convert_to(caused_by, 'UTF8'), lost_leases,
    (extract(epoch FROM statement_timestamp() - NULLIF(stored_at, received_at)) * 1000000)::bigint,
    CASE WHEN id = (SELECT id FROM due OFFSET $2 - 1)
        THEN (SELECT (extract(epoch FROM GREATEST(at, 'epoch')) * 1000000)::bigint FROM due OFFSET $2 - 1) END,
    (extract(epoch FROM statement_timestamp() - GREATEST(stored_at, not_before, requested_until)) * 1000000)::bigint,
    @has_attempts,
    -- The columns that tell the kind of row, which are read by name.
    convert_to(message_id, 'UTF8') AS message_id, convert_to(ordering_key, 'UTF8') AS ordering_key,
    convert_to(rerun, 'UTF8') AS rerun, convert_to(origin, 'UTF8') AS origin, origin_id,
    convert_to(recipients, 'UTF8') AS recipients, convert_to(declined_by, 'UTF8') AS declined_by,
    (extract(epoch FROM created_at) * 1000000)::bigint AS created_at_micros,
    is_stored;

-- name: done
-- Marks the rows $1 as done in the handler's transaction, and returns no row. If a row's token is no longer in $2, it
-- fails by dividing by zero, like the fence. It follows `fence_for_leases`, and restores the handler's settings.
PREPARE {name} (bigint[], text[]) AS
WITH ended AS (
    UPDATE {messages}
    SET status = 'done', next_attempt_at = statement_timestamp(), claimed_by = NULL, claim_token = NULL,
        claimed_at = CASE WHEN ordering_key IS NOT NULL THEN claimed_at END,
        done_at = CASE WHEN ordering_key IS NULL OR claimed_at IS NULL THEN statement_timestamp() END
    WHERE id = ANY ($1) AND claim_token = ANY ($2)
    RETURNING 1
)
SELECT FROM ended HAVING CASE WHEN 1 / (count(*) = cardinality($1))::int = 1 THEN num_nulls(@as_handler) END > 0;
