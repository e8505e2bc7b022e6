-- The claim. A successful first delivery runs only `any_dead_letter`, `claim`, and `head` if it has an ordering key.
-- See ../README.md for the format.

-- name: any_dead_letter
-- Tells whether any of these messages has a dead letter. It runs just before the transaction. Inside a serializable
-- one, it would lock a gap and block new dead letters until the handler ends. The {echo} identifies its response.
SELECT {echo}, EXISTS (SELECT 1 FROM {dead_letters} WHERE message_id IN ({ids}) AND consumer_name = {consumer});

-- name: head
-- Returns the first unfinished row of an inline message's ordering key. It also runs before the transaction, for the
-- same reason.
SELECT ordering_key, status, is_retry FROM {messages}
WHERE consumer_name = {consumer} AND ordering_key = {key} AND status >= 'pending' ORDER BY status, id LIMIT 1;

-- name: claim
-- Claims messages. If one is a duplicate, the statement fails with error 1062, which does not abort the transaction.
-- {rows} is a list of literals for each message. The nonce is the number of the XA transaction.
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash, claim_nonce,
    received_at)
VALUES {rows};

-- name: history
-- Finds the failed attempts, the blocking dead letter and the parked copy of a claimed message.
-- A row with a later version's status counts as parked, or a copy would run the message that it holds back.
-- If it {precedes_claim}, a duplicate skips the dead letters, because its id may have any number of collisions.
SELECT
    (SELECT attempts FROM {attempts} WHERE message_id = {id} AND consumer_name = {consumer}),
    (SELECT starts FROM {attempts} WHERE message_id = {id} AND consumer_name = {consumer}),
    IF({precedes_claim} AND EXISTS (SELECT 1 FROM {processed} WHERE message_id = {id} AND consumer_name = {consumer}), 0,
        EXISTS (SELECT 1 FROM {dead_letters} WHERE message_id = {id} AND consumer_name = {consumer}
            AND {is_blocking})),
    EXISTS (SELECT 1 FROM {messages} WHERE message_id = {id} AND consumer_name = {consumer}
        AND status NOT IN ('done', 'dead', 'stopped'));

-- name: leased_history
-- Like `history`, for a message that was leased from the database and so is known to have a row. At SERIALIZABLE,
-- looking for that row would lock the gap before it and block inserts until the handler ends.
SELECT
    (SELECT attempts FROM {attempts} WHERE message_id = {id} AND consumer_name = {consumer}),
    (SELECT starts FROM {attempts} WHERE message_id = {id} AND consumer_name = {consumer}),
    EXISTS (SELECT 1 FROM {dead_letters} WHERE message_id = {id} AND consumer_name = {consumer}
        AND {is_blocking}),
    1;

-- name: existing
-- Confirms a duplicate. A locking read waits for the transaction that holds the claim, and sees past an old snapshot.
-- {position} tells the rows of several such statements apart.
SELECT payload_hash, message_type, TIMESTAMPDIFF(MICROSECOND, received_at, UTC_TIMESTAMP(6)), {position}
FROM {processed} WHERE message_id = {id} AND consumer_name = {consumer} LOCK IN SHARE MODE;

-- name: committed_nonce
-- Reads which transaction committed a claim, to resolve an in-doubt commit.
SELECT CAST(claim_nonce AS SIGNED) FROM {processed} WHERE message_id = $1 AND consumer_name = $2 LOCK IN SHARE MODE;

-- name: claim_watermark
-- Like `watermark`, but it can share a round trip with the claim, and always returns a row.
SELECT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', MAX(watermark)) FROM {consumers} WHERE consumer_name = {consumer};

-- name: new_dead_letters
-- Returns a row if one of these messages has a blocking dead letter. This and `new_watermark` run just before the
-- commit, if the history was read before the claim (`early_reads.rs`).
SELECT 1 FROM {dead_letters} WHERE message_id IN ({ids}) AND consumer_name = {consumer} AND {is_blocking};

-- name: new_watermark
SELECT 1 FROM {consumers} WHERE consumer_name = {consumer} AND watermark > {created_at};
