-- One row per replay of stored messages: who, why, what, how many and when. One that was interrupted continues after
-- last_row. Removed by a person only, which frees its id.
CREATE TABLE IF NOT EXISTS inbox_replays (
    replay_id      VARBINARY(255) NOT NULL,
    messages_table VARBINARY(255) NOT NULL,
    replayed_by    TEXT NOT NULL,
    reason         TEXT NOT NULL,
    selection      LONGTEXT NOT NULL,
    messages       BIGINT NOT NULL,
    last_row       BIGINT NOT NULL,
    started_at     DATETIME(6) NOT NULL,
    finished_at    DATETIME(6),
    PRIMARY KEY (replay_id, messages_table)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
