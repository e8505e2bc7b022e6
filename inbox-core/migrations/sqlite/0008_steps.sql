-- The answers of calls to outside services, one row for each step of a (consumer, message). A row without an answer is
-- the lease of whoever makes the call now.
CREATE TABLE inbox_steps (
    message_id    TEXT NOT NULL,
    consumer_name TEXT NOT NULL,
    step          TEXT NOT NULL,
    signature     TEXT,
    answer        BLOB,
    payload_hash  BLOB,
    leased_by     TEXT NOT NULL,
    leased_until  TEXT NOT NULL,
    written_at    TEXT NOT NULL,
    PRIMARY KEY (message_id, consumer_name, step)
);
CREATE INDEX inbox_steps_written_at ON inbox_steps (written_at);
