-- Steps. See ../README.md for the format. Most of their statements are in `src/db/tables/steps.rs`, or `../postgres`.

-- name: probe_steps
-- An expression that is NULL if no row can stop the message {id} of the {consumer} from running its steps. It does not
-- look at what a row says, so any row is reason enough for a trial claim.
-- {has_row} is 1 if the message was leased from its own row. {and_key} and {and_time} are the next two fragments, if the
-- message needs them. With EXISTS, PostgreSQL could hash a whole table.
COALESCE(
    (SELECT 1 FROM {processed} WHERE message_id = {id} AND consumer_name = {consumer}),
    (SELECT 1 FROM {dead_letters} WHERE message_id = {id} AND consumer_name = {consumer} LIMIT 1),
    (SELECT 1 FROM {attempts} WHERE message_id = {id} AND consumer_name = {consumer}),
    (SELECT 1 FROM {steps} WHERE message_id = {id} AND consumer_name = {consumer} LIMIT 1),
    (SELECT 1 FROM {messages} WHERE {has_row} = 0 AND message_id = {id} AND consumer_name = {consumer})
    {and_key}{and_time})

-- name: probe_key
-- Finds an unfinished row under the ordering {key} of an inline message.
, (SELECT 1 FROM {messages} WHERE consumer_name = {consumer} AND ordering_key = {key} AND status >= 'pending'
    ORDER BY status, id LIMIT 1)

-- name: probe_time
-- Returns a row if the claim of a message that was {created} then may have been purged, or is in a partition.
, (SELECT 1 FROM {consumers} WHERE consumer_name = {consumer}
    AND (watermark > @from_epoch({created}) OR partitioned_from <= @from_epoch({created})))
