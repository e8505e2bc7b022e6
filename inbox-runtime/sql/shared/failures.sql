-- Counting, parking and dead-lettering messages that failed. See ../README.md for the format.

-- name: watermark
-- Reads the watermark of the consumer $1, in microseconds since 1970. It follows the claims of messages that have a
-- creation time. If it came first, a purge could raise the watermark and delete a claim in between.
SELECT @to_epoch(watermark) FROM {consumers} WHERE consumer_name = $1;

-- name: count_attempt
-- Adds {failures} (0 or 1) and {starts} (1, 0 or -1) to a message's counts. A new row gets {first_starts}, which is
-- {starts} but at least 0.
-- $1 message id, $2 consumer, $3 the error text or NULL.
INSERT INTO {attempts} (message_id, consumer_name, attempts, starts, last_failure)
VALUES ($1, $2, {failures}, {first_starts}, COALESCE($3, ''))
ON CONFLICT (message_id, consumer_name) DO UPDATE SET
    attempts = {attempts}.attempts + {failures},
    starts = @greatest({attempts}.starts + {starts}, 0),
    last_failure = COALESCE($3, {attempts}.last_failure),
    last_failed_at = @now;

-- name: park
-- Parks a message for $10 microseconds. An existing row is replaced only if it has ended.
-- $11 is its age in microseconds, which is 0 for a replay. $12 is 1 if its handler asked for the delay.
INSERT INTO {messages} (message_id, consumer_name, source, message_type, headers, payload, caused_by, created_at,
    last_error, next_attempt_at, delayed_since, requested_until)
VALUES ($1, $2, $3, $4, $5, $6, $7, @from_epoch($8), $9, @now_plus($10),
    CASE WHEN $11 > 0 THEN @now_plus(-$11) END, CASE WHEN $12 = 1 THEN @now_plus($10) END)
ON CONFLICT (message_id, consumer_name) DO UPDATE SET
    source = excluded.source,
    headers = excluded.headers,
    payload = excluded.payload,
    message_type = excluded.message_type,
    created_at = excluded.created_at,
    caused_by = excluded.caused_by,
    stored_at = @now,
    next_attempt_at = excluded.next_attempt_at,
    claimed_at = NULL,
    claimed_by = NULL,
    claim_token = NULL,
    erased_at = NULL,
    done_at = NULL,
    last_error = excluded.last_error,
    delayed_since = excluded.delayed_since,
    requested_until = excluded.requested_until,
    rerun = NULL,
    is_retry = 1,
    lost_leases = 0,
    -- This comes last, because MySQL assigns from left to right, and checks the condition each time.
    status = 'pending'
WHERE {messages}.status IN ('done', 'dead', 'stopped');

-- name: dead_letter
-- Stores each `letter_row`, or reopens the entry with the same key if {reopens}. After a new failure, that is the case
-- unless the entry has a later version's status or reason.
-- For a copy that was not tried, it is that the entry was replayed or discarded.
-- An erased or discarded entry gets its message back, because it is now the only copy.
-- Another copy of a collision keeps the name of its rerun, so that forcing the entry again does not start a second one.
INSERT INTO {dead_letters} (message_id, consumer_name, source, message_type, headers, payload, caused_by, entry_key,
    handler, reason, failure, attempts, recipients, tenant, cause, rerun, created_at, first_failed_at)
VALUES {rows}
ON CONFLICT (entry_key) DO UPDATE SET
    payload = CASE WHEN COALESCE({dead_letters}.erased_at, {dead_letters}.discarded_at) IS NOT NULL
        THEN excluded.payload ELSE {dead_letters}.payload END,
    headers = CASE WHEN COALESCE({dead_letters}.erased_at, {dead_letters}.discarded_at) IS NOT NULL
        THEN excluded.headers ELSE {dead_letters}.headers END,
    reason = excluded.reason,
    failure = excluded.failure,
    cause = excluded.cause,
    rerun = CASE WHEN excluded.reason = 'collision' THEN {dead_letters}.rerun ELSE excluded.rerun END,
    handler = excluded.handler,
    attempts = @greatest({dead_letters}.attempts, excluded.attempts),
    last_failed_at = @now,
    erased_at = NULL,
    discarded_at = NULL,
    replayed_at = NULL,
    -- On MySQL, this must come last too, and the changes that read `erased_at` must precede its own.
    status = 'open'
WHERE {reopens};

-- name: letter_row
({parameters}, @from_epoch({created_at}),
    COALESCE((SELECT first_failed_at FROM {attempts} WHERE message_id = {id} AND consumer_name = {consumer}), @now))
