-- Stored mode. An aggregate is the messages of one consumer with one ordering key.
--
--   waiting     for its turn, behind the head of its aggregate
--   pending     until it is due and leased
--   processing  leased until next_attempt_at
--   done        processed, and kept for a replay
--   dead        it has a dead letter
--   stopped     it has a dead letter, and its aggregate waits for it
--
-- The old column takes its check and its indexes with it. The new one has no check, because the server would read
-- and plan that anew for each statement.
ALTER TABLE inbox_messages RENAME COLUMN status TO old_status;
ALTER TABLE inbox_messages
    ADD COLUMN status text COLLATE "C" NOT NULL DEFAULT 'pending',
    ADD COLUMN ordering_key text COLLATE "C",
    ADD COLUMN message_type text,
    ADD COLUMN received_at  timestamptz,
    ADD COLUMN not_before   timestamptz,
    ADD COLUMN done_at      timestamptz,
    ADD COLUMN lost_leases  integer NOT NULL DEFAULT 0;
UPDATE inbox_messages SET status = old_status WHERE status <> old_status;
ALTER TABLE inbox_messages DROP COLUMN old_status;

CREATE INDEX inbox_messages_due ON inbox_messages (consumer_name, next_attempt_at, id) WHERE status = 'pending';
CREATE INDEX inbox_messages_claimed ON inbox_messages (claimed_at) WHERE claimed_at IS NOT NULL;
CREATE INDEX inbox_messages_order ON inbox_messages (consumer_name, ordering_key, status, id)
    WHERE ordering_key IS NOT NULL AND status >= 'pending';
CREATE INDEX inbox_messages_done_at ON inbox_messages (done_at) WHERE done_at IS NOT NULL;

-- A lease walks past the index entries of those before it until a vacuum has removed them.
ALTER TABLE inbox_messages SET (autovacuum_vacuum_scale_factor = 0.02);

-- A transaction locks a row here for what only one may do at a time.
CREATE TABLE IF NOT EXISTS inbox_locks (
    name text COLLATE "C" NOT NULL PRIMARY KEY
);
