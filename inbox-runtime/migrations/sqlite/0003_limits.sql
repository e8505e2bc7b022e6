-- The state of each rate limit, and of each of its keys that is in use. `id` is a hash of the limit's name and the key.
-- `state` is a JSON object, whose times count from `written_at`. The columns' times are microseconds since 1970.
-- While messages wait, their next turn is one interval after `turn_after`. The row is deleted after `expires_at`.
CREATE TABLE IF NOT EXISTS inbox_limits (
    id         TEXT NOT NULL PRIMARY KEY,
    limit_name TEXT NOT NULL,
    state      TEXT NOT NULL,
    written_at INTEGER NOT NULL,
    turn_after INTEGER,
    held_until INTEGER NOT NULL,
    expires_at INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS inbox_limits_turn ON inbox_limits (limit_name, turn_after) WHERE turn_after IS NOT NULL;

-- The messages that wait for a turn at a rate limit, in the order of `place`. Each is delayed until `due_at`, and a turn
-- makes it due earlier. Only a transaction that has locked the limit's row writes here.
CREATE TABLE IF NOT EXISTS inbox_limit_waits (
    message_id    TEXT NOT NULL,
    consumer_name TEXT NOT NULL,
    limit_id      TEXT NOT NULL,
    limit_name    TEXT NOT NULL,
    place         INTEGER NOT NULL,
    written_at    INTEGER NOT NULL,
    due_at        INTEGER NOT NULL,
    PRIMARY KEY (message_id, consumer_name, limit_id)
);
CREATE INDEX IF NOT EXISTS inbox_limit_waits_place ON inbox_limit_waits (limit_name, consumer_name, limit_id, place);

-- This must be the last statement.
INSERT INTO _inbox_migrations (version, min_version) VALUES (3, 1);
