-- The rows of inline messages that were parked with their ordering key. Do not edit them; see ../mod.rs.
-- Recorded at: 1799130823

INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('done-1', 'billing', '2027-01-05T06:33:43.745Z', 'OrderPlaced', X'0B4E454870318527', 31751780370286433);

INSERT INTO inbox_dead_letters (id, entry_key, source, consumer_name, message_id, message_type, handler, status, reason, failure, cause, attempts, headers, payload, first_failed_at, last_failed_at, replays)
    VALUES (1, X'62C31DE977E7337C2B9B22FAD043F96226D779E3763BA36050E15135F85DCBFB', 'orders', 'billing', 'dead-1', 'OrderPlaced', 'operations::frozen::parked_in_order::slow_sqlite::charge', 'open', 'rejected', 'no', '08e1eb2214cd', 1, '{"content_type":null,"correlation_id":null,"headers":[],"id":"dead-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-05T06:33:43.837Z', '2027-01-05T06:33:43.843Z', 0);

INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('dead-1', 'billing', 1, '2027-01-05T06:33:43.837Z', '2027-01-05T06:33:43.837Z', 'no', 0);
INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('head-1', 'billing', 1, '2027-01-05T06:33:43.962Z', '2027-01-05T06:33:43.962Z', 'not yet', 0);

INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, done_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (1, 'billing', 'done-1', 'orders', 'done', '{"content_type":null,"correlation_id":null,"headers":[],"id":"done-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-05T06:33:43.145Z', '2027-01-05T06:33:43.751Z', 'acc-1', 'OrderPlaced', '2027-01-05T06:33:43.785Z', '2027-01-05T06:33:43.108Z', '2027-01-05T06:33:43.689Z', 2, 1, 0, 'not yet');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases)
    VALUES (2, 'billing', 'dead-1', 'orders', 'dead', '{"content_type":null,"correlation_id":null,"headers":[],"id":"dead-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-05T06:33:43.185Z', '2027-01-05T06:33:43.840Z', 'acc-1', 'OrderPlaced', '2027-01-05T06:33:43.185Z', 2, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (3, 'billing', 'head-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"head-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-05T06:33:43.978Z', '2027-01-05T18:33:43.978Z', 'acc-1', 'OrderPlaced', '2027-01-05T06:33:43.947Z', '2027-01-05T18:33:43.978Z', 2, 1, 0, 'not yet');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases)
    VALUES (4, 'billing', 'waiting-1', 'orders', 'waiting', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-05T06:33:44.020Z', '2027-01-05T06:33:44.020Z', 'acc-1', 'OrderPlaced', '2027-01-05T06:33:44.020Z', 2, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases)
    VALUES (5, 'billing', 'waiting-2', 'orders', 'waiting', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-2","key":"acc-1","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2027-01-05T06:33:44.103Z', '2027-01-05T06:33:44.103Z', 'acc-1', 'OrderPlaced', '2027-01-05T06:33:44.103Z', 2, 0, 0);
