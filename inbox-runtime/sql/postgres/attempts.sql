-- The failed attempts of the messages that are about to commit. See ../README.md for the format.

-- name: touch_attempts
-- Runs before COMMIT at isolation levels above READ COMMITTED. There, `history` misses a dead letter that was stored
-- while the claim waited. Every such dead letter has an attempts row, and conflicting with a row outside the snapshot
-- causes a serialization failure.
INSERT INTO {attempts} (message_id, consumer_name, attempts, last_failure)
SELECT unnest({ids}::text[]), {consumer}, 0, ''
ON CONFLICT DO NOTHING;

-- name: forget_attempts
-- Deletes the failed attempts of the messages that are about to commit.
DELETE FROM {attempts} WHERE message_id = ANY ({ids}) AND consumer_name = {consumer};
