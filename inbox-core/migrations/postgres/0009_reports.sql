-- What inboxes leave for operators, as JSON. Nothing here decides about a message.
--
--   process    the figures and the health of one process in one minute, until expires_at
--   retention  how long the rows of a consumer are kept
--   survey     the last measurement of the tables; the next is due at expires_at
--   act        who changed what, through the command or the page, until expires_at
CREATE TABLE inbox_reports (
    kind       text COLLATE "C" NOT NULL,
    name       text COLLATE "C" NOT NULL,
    report     text NOT NULL,
    written_at timestamptz NOT NULL,
    expires_at timestamptz NOT NULL,
    PRIMARY KEY (kind, name)
);
