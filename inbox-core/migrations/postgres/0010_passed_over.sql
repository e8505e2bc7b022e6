-- One row per message that a consumer has passed over while one of its subscriptions was new, in case that is a mistake.
-- `kept_for` lists those subscriptions, as JSON.
CREATE TABLE inbox_passed_over (
    id            bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer_name text COLLATE "C" NOT NULL,
    kept_for      text NOT NULL,
    source        text NOT NULL,
    message_type  text,
    headers       text NOT NULL,
    payload       bytea NOT NULL,
    kept_at       timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX inbox_passed_over_kept_at ON inbox_passed_over (kept_at);
