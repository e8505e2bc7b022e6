-- A transaction locks a row here for what only one may do at a time.
CREATE TABLE IF NOT EXISTS inbox_locks (
    name VARBINARY(255) NOT NULL PRIMARY KEY
) ENGINE = InnoDB;

-- Stored mode. An aggregate is the messages of one consumer with one ordering key.
--
--   waiting     for its turn, behind the head of its aggregate
--   pending     until it is due and leased
--   processing  leased until next_attempt_at
--   done        processed, and kept for a replay
--   dead        it has a dead letter
--   stopped     it has a dead letter, and its aggregate waits for it
--
-- MariaDB drops the old check with MODIFY, and skips the line for MySQL.
ALTER TABLE inbox_messages
    ADD COLUMN ordering_key VARBINARY(255),
    ADD COLUMN message_type TEXT,
    ADD COLUMN received_at  DATETIME(6),
    ADD COLUMN not_before   DATETIME(6),
    ADD COLUMN done_at      DATETIME(6),
    ADD COLUMN lost_leases  INT NOT NULL DEFAULT 0,
    MODIFY status VARCHAR(16) NOT NULL DEFAULT 'pending',
    /*!80016 DROP CHECK inbox_messages_chk_1, */
    ADD CONSTRAINT inbox_messages_chk_1
        CHECK (status IN ('waiting', 'pending', 'processing', 'done', 'dead', 'stopped')),
    DROP KEY inbox_messages_due,
    ADD KEY inbox_messages_due (status, consumer_name, next_attempt_at),
    ADD KEY inbox_messages_order (ordering_key, consumer_name, status, id),
    ADD KEY inbox_messages_done_at (done_at);
