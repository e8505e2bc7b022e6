-- Counting, parking and dead-lettering messages that failed. See ../README.md for the format.

-- name: count_attempt
-- Adds {failures} (0 or 1) and {starts} (1, 0 or -1) to a message's counts. A new row gets {first_starts}, which is
-- {starts} but at least 0.
-- $1 message id, $2 consumer, $3 the error text or NULL.
INSERT INTO {attempts} (message_id, consumer_name, attempts, starts, last_failure)
VALUES ($1, $2, {failures}, {first_starts}, COALESCE($3, ''))
ON DUPLICATE KEY UPDATE
    attempts = attempts + {failures},
    starts = GREATEST(starts + {starts}, 0),
    last_failure = COALESCE($3, last_failure),
    last_failed_at = UTC_TIMESTAMP(6);

-- name: park
-- Parks a message for $6 microseconds. An existing row is replaced only if it has ended. `status` comes last, because
-- the server assigns from left to right.
-- $11 is its age in microseconds, which is 0 for a replay. $12 is 1 if its handler asked for the delay.
INSERT INTO {messages} (message_id, consumer_name, source, headers, payload, next_attempt_at, message_type, created_at,
    last_error, caused_by, delayed_since, requested_until)
VALUES ($1, $2, $3, $4, $5, UTC_TIMESTAMP(6) + INTERVAL $6 MICROSECOND, $7,
    TIMESTAMP '1970-01-01 00:00:00' + INTERVAL $8 MICROSECOND, $9, $10,
    CASE WHEN $11 > 0 THEN UTC_TIMESTAMP(6) - INTERVAL $11 MICROSECOND END,
    CASE WHEN $12 = 1 THEN UTC_TIMESTAMP(6) + INTERVAL $6 MICROSECOND END)
ON DUPLICATE KEY UPDATE
    source = IF(status IN ('done', 'dead', 'stopped'), VALUES(source), source),
    headers = IF(status IN ('done', 'dead', 'stopped'), VALUES(headers), headers),
    payload = IF(status IN ('done', 'dead', 'stopped'), VALUES(payload), payload),
    message_type = IF(status IN ('done', 'dead', 'stopped'), VALUES(message_type), message_type),
    created_at = IF(status IN ('done', 'dead', 'stopped'), VALUES(created_at), created_at),
    caused_by = IF(status IN ('done', 'dead', 'stopped'), VALUES(caused_by), caused_by),
    stored_at = IF(status IN ('done', 'dead', 'stopped'), UTC_TIMESTAMP(6), stored_at),
    next_attempt_at = IF(status IN ('done', 'dead', 'stopped'), VALUES(next_attempt_at), next_attempt_at),
    claimed_at = IF(status IN ('done', 'dead', 'stopped'), NULL, claimed_at),
    claimed_by = IF(status IN ('done', 'dead', 'stopped'), NULL, claimed_by),
    claim_token = IF(status IN ('done', 'dead', 'stopped'), NULL, claim_token),
    erased_at = IF(status IN ('done', 'dead', 'stopped'), NULL, erased_at),
    done_at = IF(status IN ('done', 'dead', 'stopped'), NULL, done_at),
    last_error = IF(status IN ('done', 'dead', 'stopped'), VALUES(last_error), last_error),
    delayed_since = IF(status IN ('done', 'dead', 'stopped'), VALUES(delayed_since), delayed_since),
    requested_until = IF(status IN ('done', 'dead', 'stopped'), VALUES(requested_until), requested_until),
    rerun = IF(status IN ('done', 'dead', 'stopped'), NULL, rerun),
    is_retry = IF(status IN ('done', 'dead', 'stopped'), 1, is_retry),
    lost_leases = IF(status IN ('done', 'dead', 'stopped'), 0, lost_leases),
    status = IF(status IN ('done', 'dead', 'stopped'), 'pending', status);

-- name: dead_letter
-- Stores a dead letter, or reopens the one with the same entry key if {reopens}. After a new failure, that holds
-- unless the entry has a later version's status or reason.
-- For a copy that was not tried, it is that the entry was replayed or discarded.
-- An erased or discarded entry gets its message back, because it is now the only copy.
-- Another copy of a collision keeps the name of its rerun, so that forcing the entry again does not start a second one.
INSERT INTO {dead_letters} (message_id, consumer_name, entry_key, source, message_type,
    handler, reason, failure, attempts, headers, payload, recipients, created_at, first_failed_at, tenant, cause, rerun,
    caused_by)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, TIMESTAMP '1970-01-01 00:00:00' + INTERVAL $13 MICROSECOND,
    COALESCE((SELECT first_failed_at FROM {attempts} WHERE message_id = $1 AND consumer_name = $2), UTC_TIMESTAMP(6)),
    $14, $15, $16, $17)
ON DUPLICATE KEY UPDATE
    {dead_letters}.payload = IF(
        {reopens} AND COALESCE({dead_letters}.erased_at, {dead_letters}.discarded_at) IS NOT NULL,
        VALUES(payload), {dead_letters}.payload),
    {dead_letters}.headers = IF(
        {reopens} AND COALESCE({dead_letters}.erased_at, {dead_letters}.discarded_at) IS NOT NULL,
        VALUES(headers), {dead_letters}.headers),
    {dead_letters}.reason = IF({reopens}, VALUES(reason), {dead_letters}.reason),
    {dead_letters}.failure = IF({reopens}, VALUES(failure), {dead_letters}.failure),
    {dead_letters}.cause = IF({reopens}, VALUES(cause), {dead_letters}.cause),
    {dead_letters}.rerun = IF({reopens} AND VALUES(reason) <> 'collision', VALUES(rerun), {dead_letters}.rerun),
    {dead_letters}.handler = IF({reopens}, VALUES(handler), {dead_letters}.handler),
    {dead_letters}.attempts = IF({reopens}, GREATEST({dead_letters}.attempts, $9), {dead_letters}.attempts),
    {dead_letters}.last_failed_at = IF({reopens}, UTC_TIMESTAMP(6), {dead_letters}.last_failed_at),
    {dead_letters}.replayed_at = IF({reopens}, NULL, {dead_letters}.replayed_at),
    {dead_letters}.erased_at = IF({reopens}, NULL, {dead_letters}.erased_at),
    {dead_letters}.discarded_at = IF({reopens}, NULL, {dead_letters}.discarded_at),
    -- This comes last, because the server assigns from left to right, and {reopens} reads it.
    {dead_letters}.status = IF({reopens}, 'open', {dead_letters}.status);
