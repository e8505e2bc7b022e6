-- What each build reads from each of its sources, written once it has opened that source. `name` is a hash of that.
-- `record` is a JSON object with the queues and the subscriptions. Retiring a subscription removes it from there.
-- Each change sets `revision` above that of every other row, so that a poll notices it.
CREATE TABLE IF NOT EXISTS inbox_builds (
    name     VARBINARY(64) NOT NULL PRIMARY KEY,
    revision BIGINT NOT NULL,
    record   LONGTEXT NOT NULL,
    KEY inbox_builds_revision (revision)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- Where each consumer stands in each source that is a log or a schedule. `record` is a JSON object.
CREATE TABLE IF NOT EXISTS inbox_positions (
    source        VARBINARY(255) NOT NULL,
    consumer_name VARBINARY(255) NOT NULL,
    record        LONGTEXT NOT NULL,
    PRIMARY KEY (source, consumer_name)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- This must be the last statement.
INSERT IGNORE INTO _inbox_migrations (version, min_version) VALUES (2, 1);
