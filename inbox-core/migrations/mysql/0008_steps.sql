-- The answers of calls to outside services, one row for each step of a (consumer, message). A row without an answer is
-- the lease of whoever makes the call now.
CREATE TABLE IF NOT EXISTS inbox_steps (
    message_id    VARBINARY(255) NOT NULL,
    consumer_name VARBINARY(255) NOT NULL,
    step          VARBINARY(255) NOT NULL,
    signature     TEXT,
    answer        LONGBLOB,
    payload_hash  VARBINARY(33),
    leased_by     VARCHAR(32) NOT NULL,
    leased_until  DATETIME(6) NOT NULL,
    written_at    DATETIME(6) NOT NULL,
    PRIMARY KEY (message_id, consumer_name, step),
    KEY inbox_steps_written_at (written_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
