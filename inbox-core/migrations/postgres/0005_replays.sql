-- One row per replay of stored messages: who, why, what, how many and when. One that was interrupted continues after
-- last_row. Removed by a person only, which frees its id.
CREATE TABLE IF NOT EXISTS inbox_replays (
    replay_id      text COLLATE "C" NOT NULL,
    messages_table text COLLATE "C" NOT NULL,
    replayed_by    text NOT NULL,
    reason         text NOT NULL,
    selection      text NOT NULL,
    messages       bigint NOT NULL,
    last_row       bigint NOT NULL,
    started_at     timestamptz NOT NULL,
    finished_at    timestamptz,
    PRIMARY KEY (replay_id, messages_table)
);

-- Stopped aggregates are listed by it.
CREATE INDEX inbox_messages_stopped ON inbox_messages (id) WHERE status = 'stopped';
