-- Messages that transactions have published, in the order of id. A relay sends them to their broker.
--
--   pending  new, and not tried yet
--   delayed  until next_attempt_at, as its writer asked
--   waiting  for its next attempt, or behind a row that has its held_key
--   dead     set aside until an operator retries or discards it
--   sent     confirmed by the broker, and kept until the purge
CREATE TABLE IF NOT EXISTS inbox_outbox (
    id               BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    message_id       VARBINARY(255) NOT NULL,
    destination      TEXT NOT NULL,
    ordering_key     VARBINARY(255),
    headers          LONGTEXT NOT NULL,
    payload          LONGBLOB NOT NULL,
    created_at       DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    status           VARCHAR(16) NOT NULL,
    held_key         VARBINARY(255),
    next_attempt_at  DATETIME(6),
    attempts         INT NOT NULL DEFAULT 0,
    failure          TEXT,
    unroutable_since DATETIME(6),
    sent_at          DATETIME(6),
    KEY inbox_outbox_unsent (status, id),
    KEY inbox_outbox_held (held_key, id),
    KEY inbox_outbox_due (next_attempt_at),
    KEY inbox_outbox_sent_at (sent_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
