-- The keys of a rate limit with their messages, and a schedule's skipped ticks. Do not edit them; see ../mod.rs.
-- Recorded at: 1799577051

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":"OrderPlaced"},{"function":"operations::frozen::limits::postgres::charge","source":"orders","types":["OrderPlaced"]}]', 1296000, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('settlement', '[{"consumer":"settlement","id":"tick:settle","scope":null,"source":"orders","type":null}]', 172800, 604800);

INSERT INTO inbox_positions (source, consumer_name, record)
    VALUES ('orders', 'settlement', '{"partitions":{},"schedules":{"0 3 * * * utc":{"since":{"secs_since_epoch":1799144569,"nanos_since_epoch":594839240},"seen_at":{"secs_since_epoch":1799576570,"nanos_since_epoch":875277000}}},"skipped":{"after":{"secs_since_epoch":1799144569,"nanos_since_epoch":594839240},"until":{"secs_since_epoch":1799407370,"nanos_since_epoch":829267924},"seen_at":{"secs_since_epoch":1799576570,"nanos_since_epoch":829267924}},"is_accepted":false}');

INSERT INTO inbox_messages (consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES ('billing', '2@a', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"2@a","key":null,"published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-10T10:30:51.422Z', '2027-01-10T11:31:21.445Z', 'OrderPlaced', '2027-01-10T10:30:51.413Z', '2027-01-10T11:31:21.445Z', 0, 1, 0, 'a step waits for the rate limit `provider`');
INSERT INTO inbox_messages (consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES ('billing', '3@a', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"3@a","key":null,"published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-10T10:30:51.436Z', '2027-01-10T13:31:21.544Z', 'OrderPlaced', '2027-01-10T10:30:51.428Z', '2027-01-10T13:31:21.544Z', 0, 1, 0, 'a step waits for the rate limit `provider`');
INSERT INTO inbox_messages (consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES ('billing', 'busy@b', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"busy@b","key":null,"published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-10T10:30:51.475Z', '2027-01-10T11:30:51.475Z', 'OrderPlaced', '2027-01-10T10:30:51.441Z', '2027-01-10T11:30:51.475Z', 0, 1, 0, 'in the step `call`: the service behind the rate limit `provider` asked for a wait');

INSERT INTO inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at)
    VALUES ('busy@b', 'billing', 'call', 'd3953cec30913d44', '1970-01-01T00:00:00.000Z', '2027-01-10T10:30:51.452Z');

INSERT INTO inbox_limits (id, limit_name, state, written_at, turn_after, held_until, expires_at)
    VALUES ('c3fdcfabba22859192bfa6b53ac8fb74', 'provider', '{"key":"a","interval":3600050000,"last_permit":-38641,"given":1,"hold":null,"throttled":[],"last_promise":null,"last_turn":null,"last_due":10830111359,"consumers":{"billing":{"served":-38641,"queued":2}}}', 1799577051429928, 1799577051391287, 0, 1799587891541287);
INSERT INTO inbox_limits (id, limit_name, state, written_at, turn_after, held_until, expires_at)
    VALUES ('66d1856199a4899e1cb305b329d9cd3d', 'provider', '{"key":"b","interval":3600050000,"last_permit":-21960,"given":1,"hold":[-11511,3599988489],"throttled":[[384545656,4200000000]],"last_promise":null,"last_turn":null,"last_due":3599988489,"consumers":{"billing":{"served":-21960,"queued":1}}}', 1799577051467271, 1799577051445311, 1799580651455760, 1799581261467271);

INSERT INTO inbox_limit_waits (message_id, consumer_name, limit_id, limit_name, place, written_at, due_at)
    VALUES ('2@a', 'billing', 'c3fdcfabba22859192bfa6b53ac8fb74', 'provider', 1799577051416246, 1799577051416246, 1799580681441287);
INSERT INTO inbox_limit_waits (message_id, consumer_name, limit_id, limit_name, place, written_at, due_at)
    VALUES ('3@a', 'billing', 'c3fdcfabba22859192bfa6b53ac8fb74', 'provider', 1799577051429928, 1799577051429928, 1799587881541287);
INSERT INTO inbox_limit_waits (message_id, consumer_name, limit_id, limit_name, place, written_at, due_at)
    VALUES ('busy@b', 'billing', '66d1856199a4899e1cb305b329d9cd3d', 'provider', 1799577051455760, 1799577051455760, 1799580651455760);
