-- The statements that only Citus needs. See claim.sql for the functions.

-- name: spread_lock_timeout
-- Gives the worker nodes this transaction's lock timeout. Citus sends it together with their BEGIN.
SELECT {set_timeout}(current_setting('lock_timeout'));

-- name: force_two_phase
SELECT {two_phase}();

-- name: sequential_ddl
-- Uses one connection for each node. The shards of a partition with a long name would otherwise choose the same
-- truncated name for their indexes, and deadlock.
SET LOCAL citus.multi_shard_modify_mode = 'sequential';

-- name: find_claims
-- Like `existing`, for the claims in {table} that meet {condition}.
SELECT message_id, encode(payload_hash, 'hex'),
    (date_part('epoch', statement_timestamp() - received_at) * 1000000)::bigint, message_type
FROM {table}
WHERE tenant IN ({tenants}) AND consumer_name = {consumer} AND {condition};

-- name: barrier
-- Makes the claims that were found durable. The coordinator's setting stands for every node.
SELECT {barrier}({ids}) WHERE current_setting('synchronous_standby_names') <> '';

-- name: lock_watermark
-- Follows the claims of messages that were created at {first} or later. Above READ COMMITTED, a worker node's snapshot
-- is newer than the coordinator's, so a claim can win because of a purge whose watermark is invisible. The lock then
-- causes a serialization failure. Only a message that is about as old as the retention can be affected.
SELECT FROM {consumers}
WHERE consumer_name = {consumer} AND current_setting('transaction_isolation') <> 'read committed'
    AND {first} < clock_timestamp() - processed_retention_secs * interval '0.9 seconds'
FOR SHARE;

-- name: lock_keys
-- Follows the claims of stored messages with the ordering keys {keys}. The coordinator advances a key when its own part
-- has committed, but after a crash, the worker node's part can stay prepared and invisible. It then keeps this lock.
-- The subquery only routes the call to the node of the message {id}.
SELECT {lock_keys}({consumer}, {keys}), count(*)
FROM (SELECT FROM {processed} WHERE tenant = {tenant}({id}) LIMIT 0) AS shard;

-- name: size
-- Adds up the estimated rows and the bytes of all shards of {table}.
SELECT sum((result::bigint[])[1])::bigint AS row_count, sum((result::bigint[])[2])::bigint AS bytes
FROM run_command_on_all_nodes(format(
    'SELECT ARRAY[sum(pg_stat_get_live_tuples(shard)), sum(pg_total_relation_size(shard))]
    FROM pg_dist_shard, to_regclass(shard_name(logicalrelid, shardid)) AS shard WHERE logicalrelid = to_regclass(%L)',
    {table}))
WHERE success;
