-- The answers of calls to outside services, one row for each step of a (consumer, message). A row without an answer is
-- the lease of whoever makes the call now.
CREATE TABLE inbox_steps (
    message_id    text COLLATE "C" NOT NULL,
    consumer_name text COLLATE "C" NOT NULL,
    step          text COLLATE "C" NOT NULL,
    signature     text,
    answer        bytea,
    payload_hash  bytea,
    leased_by     text NOT NULL,
    leased_until  timestamptz NOT NULL,
    written_at    timestamptz NOT NULL,
    PRIMARY KEY (message_id, consumer_name, step)
);
CREATE INDEX inbox_steps_written_at ON inbox_steps (written_at);
