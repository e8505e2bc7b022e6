-- The rows of messages that let later ones with their key pass. Do not edit them; see ../mod.rs.
-- Recorded at: 1735689600

INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('early-1', 'books', 1, '2025-01-01 00:00:00.470378+00', '2025-01-01 00:00:00.470378+00', 'a later message must run first', 0);
INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('early-1', 'billing', 2, '2025-01-01 00:00:00.447626+00', '2025-01-01 00:00:00.638458+00', 'a later message must run first', 0);

INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (1, 'books', 'early-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"early-1","key":"a","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.474676+00', '2025-01-01 01:00:00.47463+00', 'OrderPlaced', '2025-01-01 00:00:00.424432+00', '2025-01-01 00:00:00.424432+00', '2025-01-01 01:00:00.47463+00', 1, 1, 0, 'a later message must run first');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (2, 'billing', 'early-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"early-1","key":"a","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.641642+00', '2025-01-01 01:00:00.641595+00', 'OrderPlaced', '2025-01-01 00:00:00.421589+00', '2025-01-01 01:00:00.641595+00', 2, 1, 0, 'a later message must run first');
SELECT setval(pg_get_serial_sequence('inbox_messages', 'id'), max(id)) FROM inbox_messages;

INSERT INTO inbox_locks (name)
    VALUES ('order of billing');
INSERT INTO inbox_locks (name)
    VALUES ('order of books');

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('972d13d4f61d4948ed7dee14bfabf51f', 'ada', 'retry waiting messages now (consumer = "billing"), namely "early-1"', '1 due now', '2025-01-01 00:00:00.611477+00', '2025-01-01 00:00:00.675332+00');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::postgres::ordered","source":"orders","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('books', '[{"consumer":"books","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::postgres::stored","source":"orders","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '9f276a2a-89ed-4bb0-b885-eb76c3981a0b');
