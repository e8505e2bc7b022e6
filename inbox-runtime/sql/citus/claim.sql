-- The statements that replace those of the same name in ../postgres when the claims are distributed.
--
-- {tenant}, {claim}, {set_timeout} and {two_phase} are functions from ../../migrations/citus. A statement that names
-- one tenant goes to one shard. A successful first delivery writes nothing on the coordinator, and takes no transaction
-- id there.

-- name: claim
PREPARE {name} (text, text, text, text, bytea, bigint) AS
INSERT INTO {processed} (tenant, message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce)
VALUES ({tenant}($1), $1, $2, $3, $4, $5, $6)
ON CONFLICT (message_id, consumer_name, tenant) DO NOTHING
RETURNING message_id;

-- name: claim_many
PREPARE {name} (text[], text, text[], text[], text[], bigint) AS
SELECT {claim}($1, $2, $3, $4, $5, $6, NULL);

-- name: claim_timed
PREPARE {name} (text[], text, text[], text[], text[], bigint, bigint[]) AS
SELECT {claim}($1, $2, $3, $4, $5, $6, $7);

-- name: claimed
-- Identifies the transaction by its start time. Another session can wait for its end by taking the same lock.
-- If $1 is set, every node has that lock timeout already.
PREPARE {name} (text, text[], text) AS
SELECT started,
    (SELECT true FROM unnest((SELECT $2)) AS claim (id),
        LATERAL (SELECT FROM {dead_letters} WHERE message_id = claim.id AND consumer_name = $3 LIMIT 1) AS letter
        LIMIT 1),
    concat(pg_advisory_xact_lock_shared(started), CASE WHEN $1 IS NULL THEN {set_timeout}({lock_timeout}) END),
    {unless_read_only}
FROM (SELECT (extract(epoch FROM now()) * 1000000)::bigint) AS transaction (started);

-- name: fence
-- A transaction id means that the handler has written to a table on the coordinator, which needs two-phase commit.
PREPARE {name} (bigint) AS
SELECT $1, num_nulls(
    1 / (extract(epoch FROM now()) * 1000000 = $1)::int, @guard_commit,
    CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL THEN {two_phase}() END{then});

-- name: find_copies
-- Leaves the claims to `find_claims`. The statement that it replaces explains the subqueries.
SELECT message_id, status, payload, message_type, 0 FROM {messages}
WHERE consumer_name = $1 AND message_id @is_asked
UNION ALL
SELECT message_id, NULL, NULL, NULL, 1 FROM (
    SELECT message_id FROM {dead_letters} WHERE consumer_name = $1 AND message_id @is_asked LIMIT 1
) AS letter;
