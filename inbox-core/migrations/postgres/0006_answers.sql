-- What the handler answered to a client: the status, a line for each header, an empty line, the body.
ALTER TABLE inbox_processed_messages ADD COLUMN answer bytea;
