-- The claim and the fence, which run for every message. See ../README.md for the format.

-- name: claim
-- Claims one message. A duplicate fails with error 1062, which does not abort the transaction.
-- $1 message id, $2 consumer, $3 message type, $4 correlation id, $5 payload hash, $6 the number of the XA
-- transaction.
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce)
VALUES ($1, $2, $3, $4, $5, $6);

-- name: history
-- Finds the failed attempts, the open dead letter and the parked copy of a claimed message.
SELECT
    (SELECT attempts FROM {attempts} WHERE message_id = $1 AND consumer_name = $2),
    (SELECT starts FROM {attempts} WHERE message_id = $1 AND consumer_name = $2),
    EXISTS (SELECT 1 FROM {dead_letters} WHERE message_id = $1 AND consumer_name = $2
        AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision')),
    EXISTS (SELECT 1 FROM {messages} WHERE message_id = $1 AND consumer_name = $2
        AND status IN ('waiting', 'pending', 'processing'));

-- name: leased_history
-- Like `history`, for a message that was leased from the database and so is known to have a row. At SERIALIZABLE,
-- looking for that row would lock the gap before it and block inserts until the handler ends.
SELECT
    (SELECT attempts FROM {attempts} WHERE message_id = $1 AND consumer_name = $2),
    (SELECT starts FROM {attempts} WHERE message_id = $1 AND consumer_name = $2),
    EXISTS (SELECT 1 FROM {dead_letters} WHERE message_id = $1 AND consumer_name = $2
        AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision')),
    1;

-- name: existing
-- Confirms a duplicate. A locking read waits for the transaction that holds the claim, and sees past an old snapshot.
SELECT payload_hash,
    TIMESTAMPDIFF(MICROSECOND, received_at, UTC_TIMESTAMP(6))
FROM {processed} WHERE message_id = $1 AND consumer_name = $2 LOCK IN SHARE MODE;

-- name: fence
-- Counts the claims that carry the number of the open XA transaction. COMMIT follows only if all of them do.
SELECT CONCAT('fenced ', COUNT(*)) FROM {processed}
WHERE message_id IN ({ids}) AND consumer_name = {consumer} AND claim_nonce = {nonce};

-- name: committed_mark
-- Reads which transaction committed a claim, to resolve an in-doubt commit.
SELECT CAST(claim_nonce AS CHAR) FROM {processed} WHERE message_id = $1 AND consumer_name = $2 LOCK IN SHARE MODE;
