-- Stored mode. An aggregate is the messages of one consumer with one ordering key.
--
--   waiting     for its turn, behind the head of its aggregate
--   pending     until it is due and leased
--   processing  leased until next_attempt_at
--   done        processed, and kept for a replay
--   dead        it has a dead letter
--   stopped     it has a dead letter, and its aggregate waits for it
--
-- A check can only be replaced with its column.
DROP INDEX inbox_messages_due;
DROP INDEX inbox_messages_claimed;
ALTER TABLE inbox_messages RENAME COLUMN status TO old_status;
ALTER TABLE inbox_messages ADD COLUMN status TEXT NOT NULL DEFAULT 'pending'
    CHECK (status IN ('waiting', 'pending', 'processing', 'done', 'dead', 'stopped'));
UPDATE inbox_messages SET status = old_status WHERE status <> old_status;
ALTER TABLE inbox_messages DROP COLUMN old_status;

ALTER TABLE inbox_messages ADD COLUMN ordering_key TEXT;
ALTER TABLE inbox_messages ADD COLUMN message_type TEXT;
ALTER TABLE inbox_messages ADD COLUMN received_at TEXT;
ALTER TABLE inbox_messages ADD COLUMN not_before TEXT;
ALTER TABLE inbox_messages ADD COLUMN done_at TEXT;
ALTER TABLE inbox_messages ADD COLUMN lost_leases INTEGER NOT NULL DEFAULT 0;

CREATE INDEX inbox_messages_due ON inbox_messages (consumer_name, next_attempt_at, id) WHERE status = 'pending';
CREATE INDEX inbox_messages_claimed ON inbox_messages (claimed_at) WHERE claimed_at IS NOT NULL;
CREATE INDEX inbox_messages_order ON inbox_messages (consumer_name, ordering_key, status, id)
    WHERE ordering_key IS NOT NULL AND status >= 'pending';
CREATE INDEX inbox_messages_done_at ON inbox_messages (done_at) WHERE done_at IS NOT NULL;

-- A transaction locks a row here for what only one may do at a time.
CREATE TABLE IF NOT EXISTS inbox_locks (
    name TEXT NOT NULL PRIMARY KEY
);
