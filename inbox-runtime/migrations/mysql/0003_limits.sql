-- The state of each rate limit, and of each of its keys that is in use. `id` is a hash of the limit's name and the key.
-- `state` is a JSON object, whose times count from `written_at`. The columns' times are microseconds since 1970.
-- While messages wait, their next turn is one interval after `turn_after`. The row is deleted after `expires_at`.
CREATE TABLE IF NOT EXISTS inbox_limits (
    id         VARBINARY(32) NOT NULL PRIMARY KEY,
    limit_name VARBINARY(255) NOT NULL,
    state      LONGTEXT NOT NULL,
    written_at BIGINT NOT NULL,
    turn_after BIGINT,
    held_until BIGINT NOT NULL,
    expires_at BIGINT NOT NULL,
    KEY inbox_limits_turn (limit_name, turn_after)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- The messages that wait for a turn at a rate limit, in the order of `place`. Each is delayed until `due_at`, and a turn
-- makes it due earlier. Only a transaction that has locked the limit's row writes here.
CREATE TABLE IF NOT EXISTS inbox_limit_waits (
    message_id    VARBINARY(255) NOT NULL,
    consumer_name VARBINARY(255) NOT NULL,
    limit_id      VARBINARY(32) NOT NULL,
    limit_name    VARBINARY(255) NOT NULL,
    place         BIGINT NOT NULL,
    written_at    BIGINT NOT NULL,
    due_at        BIGINT NOT NULL,
    PRIMARY KEY (message_id, consumer_name, limit_id),
    KEY inbox_limit_waits_place (limit_name, consumer_name, limit_id, place)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

-- This must be the last statement.
INSERT IGNORE INTO _inbox_migrations (version, min_version) VALUES (3, 1);
