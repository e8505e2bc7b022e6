-- The claim. A successful first delivery runs only the first statement. See ../README.md for the format.

-- name: claim
-- Claims messages, and returns a row for each new one.
-- {rows} is `(?,?,?,?,?,?)` for each message. {history} is the expressions below, or four zeros for first deliveries.
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce)
VALUES {rows}
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING {history}, message_id, (SELECT schema_version FROM pragma_schema_version);

-- name: history
-- Finds the failed attempts, the open dead letter and the parked copy of a claimed message. With a single writer
-- nothing races, so this can be part of the claim. {new_claim} is the name of the claims table without its schema.
(SELECT attempts FROM {attempts}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name),
(SELECT starts FROM {attempts}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name),
EXISTS (SELECT 1 FROM {dead_letters}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name
    AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision')),
EXISTS (SELECT 1 FROM {messages}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name
    AND status IN ('waiting', 'pending', 'processing'))

-- name: existing
-- Confirms duplicates.
SELECT message_id, payload_hash,
    CAST((unixepoch('subsec') - unixepoch(received_at, 'auto', 'subsec')) * 1e6 AS INTEGER)
FROM {processed} WHERE consumer_name = ? AND message_id IN ({ids});

-- name: committed_nonce
-- Reads which transaction committed a claim, to resolve an in-doubt commit.
SELECT claim_nonce FROM {processed} WHERE consumer_name = ? AND message_id IN ({ids});
