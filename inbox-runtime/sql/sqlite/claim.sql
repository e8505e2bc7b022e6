-- The claim. A successful first delivery runs only `claim`, and `head` if it has an ordering key.
-- See ../README.md for the format.

-- name: claim
-- Claims messages, and returns a row for each new one.
-- {rows} has the values of each message. {history} is `history`, or `any_dead_letter` for first deliveries.
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce,
    received_at)
VALUES {rows}
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING {history}, message_id, (SELECT schema_version FROM pragma_schema_version);

-- name: any_dead_letter
-- Tells whether a claimed message has a dead letter. The zeros stand for the other columns of `history`.
0, 0, EXISTS (SELECT 1 FROM {dead_letters}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name), 0

-- name: history
-- Finds the failed attempts, the blocking dead letter and the parked copy of a claimed message. With a single writer
-- nothing races, so this can be part of the claim. {new_claim} is the name of the claims table without its schema.
-- A row with a later version's status counts as parked, or a copy would run the message that it holds back.
(SELECT attempts FROM {attempts}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name),
(SELECT starts FROM {attempts}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name),
EXISTS (SELECT 1 FROM {dead_letters}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name
    AND {is_blocking}),
EXISTS (SELECT 1 FROM {messages}
    WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name
    AND status NOT IN ('done', 'dead', 'stopped'))

-- name: head
-- Returns the first unfinished row of the ordering key $2 of an inline message.
SELECT ordering_key, status, is_retry FROM {messages}
WHERE consumer_name = $1 AND ordering_key = $2 AND status >= 'pending' ORDER BY status, id LIMIT 1;

-- name: existing
-- Confirms duplicates.
SELECT message_id, payload_hash,
    CAST((unixepoch('subsec') - unixepoch(received_at, 'auto', 'subsec')) * 1e6 AS INTEGER), message_type
FROM {processed} WHERE consumer_name = ? AND message_id IN ({ids});

-- name: committed_nonce
-- Reads which transaction committed a claim, to resolve an in-doubt commit.
SELECT claim_nonce FROM {processed} WHERE consumer_name = ? AND message_id IN ({ids});
