-- Counting, parking and dead-lettering messages that failed. See ../README.md for the format.

-- name: count_attempt
-- Adds {failures} (0 or 1) and {starts} (1, 0 or -1) to a message's counts. A new row gets {first_starts}, which is
-- {starts} but at least 0.
-- $1 message id, $2 consumer, $3 the error text or NULL.
INSERT INTO {attempts} (message_id, consumer_name, attempts, starts, last_failure)
VALUES ($1, $2, {failures}, {first_starts}, COALESCE($3, ''))
ON CONFLICT (message_id, consumer_name) DO UPDATE SET
    attempts = {attempts}.attempts + {failures},
    starts = max({attempts}.starts + {starts}, 0),
    last_failure = COALESCE($3, {attempts}.last_failure),
    last_failed_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now')
RETURNING attempts, starts;

-- name: park
-- Parks a message for $6 microseconds. An existing row is replaced only if it has ended.
-- $11 is its age in microseconds, which is 0 for a replay. $12 is 1 if its handler asked for the delay.
INSERT INTO {messages} (message_id, consumer_name, source, headers, payload, next_attempt_at, message_type, created_at,
    last_error, caused_by, delayed_since, requested_until)
VALUES ($1, $2, $3, $4, $5, strftime('%Y-%m-%dT%H:%M:%fZ', 'now', printf('%+.3f seconds', $6 / 1e6)), $7,
    strftime('%Y-%m-%dT%H:%M:%fZ', $8 / 1e6, 'unixepoch'), $9, $10,
    CASE WHEN $11 > 0 THEN strftime('%Y-%m-%dT%H:%M:%fZ', 'now', printf('%+.3f seconds', -$11 / 1e6)) END,
    CASE WHEN $12 = 1 THEN strftime('%Y-%m-%dT%H:%M:%fZ', 'now', printf('%+.3f seconds', $6 / 1e6)) END)
ON CONFLICT (message_id, consumer_name) DO UPDATE SET
    source = excluded.source,
    headers = excluded.headers,
    payload = excluded.payload,
    message_type = excluded.message_type,
    created_at = excluded.created_at,
    caused_by = excluded.caused_by,
    stored_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now'),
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
    status = 'pending'
WHERE {messages}.status IN ('done', 'dead', 'stopped');

-- name: dead_letter
-- Stores a dead letter, or reopens the one with the same entry key if {reopens}. After a new failure, that holds
-- unless the entry has a later version's status or reason.
-- For a copy that was not tried, it is that the entry was replayed or discarded.
-- An erased or discarded entry gets its message back, because it is now the only copy.
-- Another copy of a collision keeps the name of its rerun, so that forcing the entry again does not start a second one.
INSERT INTO {dead_letters} (message_id, consumer_name, entry_key, source, message_type,
    handler, reason, failure, attempts, headers, payload, recipients, created_at, first_failed_at, tenant, cause, rerun,
    caused_by)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, strftime('%Y-%m-%dT%H:%M:%fZ', $13 / 1e6, 'unixepoch'),
    COALESCE((SELECT first_failed_at FROM {attempts} WHERE message_id = $1 AND consumer_name = $2),
        strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    $14, $15, $16, $17)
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
    attempts = max({dead_letters}.attempts, $9),
    last_failed_at = strftime('%Y-%m-%dT%H:%M:%fZ', 'now'),
    erased_at = NULL,
    discarded_at = NULL,
    replayed_at = NULL,
    status = 'open'
WHERE {reopens};
