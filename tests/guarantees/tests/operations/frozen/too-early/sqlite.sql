-- The rows of messages that let later ones with their key pass. Do not edit them; see ../mod.rs.
-- Recorded at: 1735689600

INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('early-1', 'billing', 2, '2025-01-01T00:00:00.452Z', '2025-01-01T00:00:00.592Z', 'a later message must run first', 0);
INSERT INTO inbox_attempts (message_id, consumer_name, attempts, first_failed_at, last_failed_at, last_failure, starts)
    VALUES ('early-1', 'books', 1, '2025-01-01T00:00:00.467Z', '2025-01-01T00:00:00.467Z', 'a later message must run first', 0);

INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (1, 'books', 'early-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"early-1","key":"a","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.468Z', '2025-01-01T01:00:00.468Z', 'OrderPlaced', '2025-01-01T00:00:00.448Z', '2025-01-01T00:00:00.448Z', '2025-01-01T01:00:00.468Z', 1, 1, 0, 'a later message must run first');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (2, 'billing', 'early-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"early-1","key":"a","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.594Z', '2025-01-01T01:00:00.594Z', 'OrderPlaced', '2025-01-01T00:00:00.446Z', '2025-01-01T01:00:00.594Z', 2, 1, 0, 'a later message must run first');

INSERT INTO inbox_locks (name)
    VALUES ('order of billing');
INSERT INTO inbox_locks (name)
    VALUES ('order of books');

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('584238fa92febeb5534de7202600faa0', 'ada', 'retry waiting messages now (consumer = "billing"), namely "early-1"', '1 due now', '2025-01-01T00:00:00.545Z', '2025-01-01T00:00:00.596Z');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::sqlite::ordered","source":"orders","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('books', '[{"consumer":"books","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::sqlite::stored","source":"orders","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, 'a47501c97be14cc0f9d7e547ecb634b7');
