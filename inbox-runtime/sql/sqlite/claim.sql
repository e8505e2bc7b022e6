-- The claim and the fence, which run for every message. See ../README.md for the format.

-- name: claim
-- Claims messages. With a single writer nothing races, so the insert also returns each new message's failed attempts,
-- open dead letter and parked copy.
-- {rows} is `(?,?,?,?,?)` for each message. {new_claim} is the table's name without its schema.
INSERT INTO {processed} (message_id, consumer_name, message_type, correlation_id, payload_hash)
VALUES {rows}
ON CONFLICT (message_id, consumer_name) DO NOTHING
RETURNING
    (SELECT attempts FROM {attempts}
        WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name),
    (SELECT starts FROM {attempts}
        WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name),
    EXISTS (SELECT 1 FROM {dead_letters}
        WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name
        AND replayed_at IS NULL AND reason NOT IN ('handler_committed', 'collision')),
    EXISTS (SELECT 1 FROM {messages}
        WHERE message_id = {new_claim}.message_id AND consumer_name = {new_claim}.consumer_name
        AND status IN ('waiting', 'pending', 'processing')),
    received_at, message_id, (SELECT schema_version FROM pragma_schema_version);

-- name: existing
-- Confirms duplicates.
SELECT message_id, payload_hash,
    CAST((unixepoch('subsec') - unixepoch(received_at, 'auto', 'subsec')) * 1e6 AS INTEGER)
FROM {processed} WHERE consumer_name = ? AND message_id IN ({ids});

-- name: fence
-- Counts the claims. COMMIT follows only if all exist, and the savepoint that was set with BEGIN can be released.
SELECT count(*) FROM {processed} WHERE consumer_name = ? AND message_id IN ({ids});

-- name: committed_mark
-- Resolves an in-doubt commit. SQLite has no transaction ids, but any other writer has a later time.
SELECT received_at FROM {processed} WHERE consumer_name = ? AND message_id IN ({ids});
