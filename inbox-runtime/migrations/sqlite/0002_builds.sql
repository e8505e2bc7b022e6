-- What each build reads from each of its sources, written once it has opened that source. `name` is a hash of that.
-- `record` is a JSON object with the queues and the subscriptions. Retiring a subscription removes it from there.
-- Each change sets `revision` above that of every other row, so that a poll notices it.
CREATE TABLE IF NOT EXISTS inbox_builds (
    name     TEXT NOT NULL PRIMARY KEY,
    revision INTEGER NOT NULL,
    record   TEXT NOT NULL
);
CREATE INDEX IF NOT EXISTS inbox_builds_revision ON inbox_builds (revision);

-- Where each consumer stands in each source that is a log or a schedule. `record` is a JSON object.
CREATE TABLE IF NOT EXISTS inbox_positions (
    source        TEXT NOT NULL,
    consumer_name TEXT NOT NULL,
    record        TEXT NOT NULL,
    PRIMARY KEY (source, consumer_name)
);

-- This must be the last statement.
INSERT INTO _inbox_migrations (version, min_version) VALUES (2, 1);
