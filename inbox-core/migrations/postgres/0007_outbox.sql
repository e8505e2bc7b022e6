-- Messages that transactions have published, in the order of id. A relay sends them to their broker.
--
--   pending  new, and not tried yet
--   delayed  until next_attempt_at, as its writer asked
--   waiting  for its next attempt, or behind a row that has its held_key
--   dead     set aside until an operator retries or discards it
--   sent     confirmed by the broker, and kept until the purge
CREATE TABLE inbox_outbox (
    id               bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    message_id       text COLLATE "C" NOT NULL,
    destination      text NOT NULL,
    ordering_key     text COLLATE "C",
    headers          text NOT NULL,
    payload          bytea NOT NULL,
    created_at       timestamptz NOT NULL DEFAULT now(),
    status           text COLLATE "C" NOT NULL,
    held_key         text COLLATE "C",
    next_attempt_at  timestamptz,
    attempts         integer NOT NULL DEFAULT 0,
    failure          text,
    unroutable_since timestamptz,
    sent_at          timestamptz
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX inbox_outbox_unsent ON inbox_outbox (status, id) WHERE status <> 'sent';
CREATE INDEX inbox_outbox_held ON inbox_outbox (held_key, id) WHERE held_key IS NOT NULL;
CREATE INDEX inbox_outbox_due ON inbox_outbox (next_attempt_at) WHERE next_attempt_at IS NOT NULL;
CREATE INDEX inbox_outbox_sent_at ON inbox_outbox (sent_at) WHERE sent_at IS NOT NULL;
