-- One row per message that a consumer has passed over while one of its subscriptions was new, in case that is a mistake.
-- `kept_for` lists those subscriptions, as JSON.
CREATE TABLE inbox_passed_over (
    id            INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer_name TEXT NOT NULL,
    kept_for      TEXT NOT NULL,
    source        TEXT NOT NULL,
    message_type  TEXT,
    headers       TEXT NOT NULL,
    payload       BLOB NOT NULL,
    kept_at       TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))
);
CREATE INDEX inbox_passed_over_kept_at ON inbox_passed_over (kept_at);
