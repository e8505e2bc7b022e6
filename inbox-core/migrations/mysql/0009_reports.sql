-- What inboxes leave for operators, as JSON. Nothing here decides about a message.
--
--   process    the figures and the health of one process in one minute, until expires_at
--   retention  how long the rows of a consumer are kept
--   survey     the last measurement of the tables; the next is due at expires_at
--   act        who changed what, through the command or the page, until expires_at
CREATE TABLE IF NOT EXISTS inbox_reports (
    kind       VARBINARY(32) NOT NULL,
    name       VARBINARY(255) NOT NULL,
    report     LONGTEXT NOT NULL,
    written_at DATETIME(6) NOT NULL,
    expires_at DATETIME(6) NOT NULL,
    PRIMARY KEY (kind, name)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
