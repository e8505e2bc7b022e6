-- Messages that transactions have published, in the order of id. A relay sends them to their broker.
--
--   pending  new, and not tried yet
--   delayed  until next_attempt_at, as its writer asked
--   waiting  for its next attempt, or behind a row that has its held_key
--   dead     set aside until an operator retries or discards it
--   sent     confirmed by the broker, and kept until the purge
CREATE TABLE inbox_outbox (
    id               INTEGER PRIMARY KEY AUTOINCREMENT,
    message_id       TEXT NOT NULL,
    destination      TEXT NOT NULL,
    ordering_key     TEXT,
    headers          TEXT NOT NULL,
    payload          BLOB NOT NULL,
    created_at       TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
    status           TEXT NOT NULL,
    held_key         TEXT,
    next_attempt_at  TEXT,
    attempts         INTEGER NOT NULL DEFAULT 0,
    failure          TEXT,
    unroutable_since TEXT,
    sent_at          TEXT
);
CREATE INDEX inbox_outbox_unsent ON inbox_outbox (status, id) WHERE status <> 'sent';
CREATE INDEX inbox_outbox_held ON inbox_outbox (held_key, id) WHERE held_key IS NOT NULL;
CREATE INDEX inbox_outbox_due ON inbox_outbox (next_attempt_at) WHERE next_attempt_at IS NOT NULL;
CREATE INDEX inbox_outbox_sent_at ON inbox_outbox (sent_at) WHERE sent_at IS NOT NULL;
