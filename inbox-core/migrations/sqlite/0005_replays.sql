-- One row per replay of stored messages: who, why, what, how many and when. One that was interrupted continues after
-- last_row. Removed by a person only, which frees its id.
CREATE TABLE IF NOT EXISTS inbox_replays (
    replay_id      TEXT NOT NULL,
    messages_table TEXT NOT NULL,
    replayed_by    TEXT NOT NULL,
    reason         TEXT NOT NULL,
    selection      TEXT NOT NULL,
    messages       INTEGER NOT NULL,
    last_row       INTEGER NOT NULL,
    started_at     TEXT NOT NULL,
    finished_at    TEXT,
    PRIMARY KEY (replay_id, messages_table)
);

-- Stopped aggregates are listed by it.
CREATE INDEX inbox_messages_stopped ON inbox_messages (id) WHERE status = 'stopped';
