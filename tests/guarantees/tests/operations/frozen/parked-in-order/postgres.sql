-- The rows of inline messages that were parked with their ordering key. Do not edit them; see ../mod.rs.
-- Recorded at: 1799130823

INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2027-01-05 06:33:42.847922+00', 308348936678917396, 'done-1', 'billing', 'OrderPlaced', '\x0b4e454870318527');

INSERT INTO inbox_dead_letters (id, entry_key, source, consumer_name, message_id, message_type, handler, status, reason, failure, cause, attempts, headers, payload, first_failed_at, last_failed_at, replays) OVERRIDING SYSTEM VALUE
    VALUES (1, '\x62c31de977e7337c2b9b22fad043f96226d779e3763ba36050e15135f85dcbfb', 'orders', 'billing', 'dead-1', 'OrderPlaced', 'operations::frozen::parked_in_order::postgres::charge', 'open', 'rejected', 'no', '08e1eb2214cd', 1, '{"content_type":null,"correlation_id":null,"headers":[],"id":"dead-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2027-01-05 06:33:42.968131+00', '2027-01-05 06:33:42.977273+00', 0);
SELECT setval(pg_get_serial_sequence('inbox_dead_letters', 'id'), max(id)) FROM inbox_dead_letters;

INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('dead-1', 'billing', 1, '2027-01-05 06:33:42.968131+00', '2027-01-05 06:33:42.968131+00', 'no', 0);
INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('head-1', 'billing', 1, '2027-01-05 06:33:43.069106+00', '2027-01-05 06:33:43.069106+00', 'not yet', 0);

INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, done_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (1, 'billing', 'done-1', 'orders', 'done', '{"content_type":null,"correlation_id":null,"headers":[],"id":"done-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2027-01-05 06:33:42.496372+00', '2027-01-05 06:33:42.874401+00', 'acc-1', 'OrderPlaced', '2027-01-05 06:33:42.907672+00', '2027-01-05 06:33:42.419257+00', '2027-01-05 06:33:42.788461+00', 2, 1, 0, 'not yet');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases) OVERRIDING SYSTEM VALUE
    VALUES (2, 'billing', 'dead-1', 'orders', 'dead', '{"content_type":null,"correlation_id":null,"headers":[],"id":"dead-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2027-01-05 06:33:42.571965+00', '2027-01-05 06:33:42.97112+00', 'acc-1', 'OrderPlaced', '2027-01-05 06:33:42.571965+00', 2, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (3, 'billing', 'head-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"head-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2027-01-05 06:33:43.078501+00', '2027-01-05 18:33:43.078501+00', 'acc-1', 'OrderPlaced', '2027-01-05 06:33:43.043029+00', '2027-01-05 18:33:43.078501+00', 2, 1, 0, 'not yet');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases) OVERRIDING SYSTEM VALUE
    VALUES (4, 'billing', 'waiting-1', 'orders', 'waiting', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-1","key":"acc-1","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2027-01-05 06:33:43.109658+00', '2027-01-05 06:33:43.109658+00', 'acc-1', 'OrderPlaced', '2027-01-05 06:33:43.109658+00', 2, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases) OVERRIDING SYSTEM VALUE
    VALUES (5, 'billing', 'waiting-2', 'orders', 'waiting', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-2","key":"acc-1","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2027-01-05 06:33:43.132989+00', '2027-01-05 06:33:43.132989+00', 'acc-1', 'OrderPlaced', '2027-01-05 06:33:43.132989+00', 2, 0, 0);
SELECT setval(pg_get_serial_sequence('inbox_messages', 'id'), max(id)) FROM inbox_messages;
