-- One row per message that a consumer has passed over while one of its subscriptions was new, in case that is a mistake.
-- `kept_for` lists those subscriptions, as JSON.
CREATE TABLE IF NOT EXISTS inbox_passed_over (
    id            BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    consumer_name VARBINARY(255) NOT NULL,
    kept_for      LONGTEXT NOT NULL,
    source        TEXT NOT NULL,
    message_type  TEXT,
    headers       LONGTEXT NOT NULL,
    payload       LONGBLOB NOT NULL,
    kept_at       DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    KEY inbox_passed_over_kept_at (kept_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
