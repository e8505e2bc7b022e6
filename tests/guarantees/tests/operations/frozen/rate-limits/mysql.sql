-- The rows of rate limits, and of the messages that wait for them. Do not edit them; see ../mod.rs.
-- Recorded at: 1735689601

INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('called-1', 'shipping', '2025-01-01 00:00:00.987910', 'OrderPlaced', X'0b4e454870318527', 9078832507711242387);

INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (1, 'billing', 'busy-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"busy-1","key":"a","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.948956', '2025-01-01 00:10:00.948956', 'a', 'OrderPlaced', '2025-01-01 00:00:00.931079', '2025-01-01 00:10:00.948956', 2, 1, 0, 'in the step `call`: the service behind the rate limit `provider` asked for a wait');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases)
    VALUES (2, 'billing', 'behind-1', 'orders', 'waiting', '{"content_type":null,"correlation_id":null,"headers":[],"id":"behind-1","key":"a","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.957707', '2025-01-01 00:00:00.957707', 'a', 'OrderPlaced', '2025-01-01 00:00:00.957707', 2, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (3, 'billing', 'other-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"other-1","key":"b","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.966287', '2025-01-01 00:10:00.897270', 'b', 'OrderPlaced', '2025-01-01 00:00:00.959550', '2025-01-01 00:10:00.897270', 2, 1, 0, 'a step waits for the rate limit `provider`');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, done_at, is_stored, is_retry, lost_leases)
    VALUES (4, 'shipping', 'called-1', 'parcels', 'done', '{"content_type":null,"correlation_id":null,"headers":[],"id":"called-1","key":null,"published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.974899', '2025-01-01 00:00:00.988846', 'OrderPlaced', '2025-01-01 00:00:00.974899', '2025-01-01 00:00:00.988846', 1, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (5, 'shipping', 'waiting-1', 'parcels', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-1","key":null,"published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:01.012331', '2025-01-01 00:10:00.985223', 'OrderPlaced', '2025-01-01 00:00:01.001251', '2025-01-01 00:00:01.001251', '2025-01-01 00:10:00.985223', 1, 1, 0, 'a step waits for the rate limit `quota`');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (6, 'shipping', 'waiting-2', 'parcels', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-2","key":null,"published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:01.040029', '2025-01-01 00:20:01.034605', 'OrderPlaced', '2025-01-01 00:00:01.028746', '2025-01-01 00:00:01.028746', '2025-01-01 00:20:01.034605', 1, 1, 0, 'a step waits for the rate limit `quota`');

INSERT INTO inbox_locks (name)
    VALUES ('order of billing');

INSERT INTO inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at)
    VALUES ('busy-1', 'billing', 'call', '4eefe61164c73fc0', '1970-01-01 00:00:00.000000', '2025-01-01 00:00:00.939226');
INSERT INTO inbox_steps (message_id, consumer_name, step, result, payload_hash, leased_by, leased_until, written_at)
    VALUES ('called-1', 'shipping', 'call', 'null', X'0b4e454870318527', '49559345c09e157f', '2025-01-01 00:00:30.984731', '2025-01-01 00:00:00.986221');

INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('rate_limit', 'quota', '{"last_permit":-54632,"held_until":-54913,"next_ticket":1800095368,"next_priority_ticket":-54913,"waits":{"shipping":1200045368}}', '2025-01-01 00:00:01.037670', '2025-01-01 00:00:00.982757');
INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('rate_limit', 'provider', '{"last_permit":-25307,"held_until":599981900,"next_ticket":599982950,"next_priority_ticket":-25718,"waits":{"billing":599981900}}', '2025-01-01 00:00:00.963266', '2025-01-01 00:00:00.937548');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::mysql::limited","source":"orders","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('shipping', '[{"consumer":"shipping","id":"cloudevents,property","scope":null,"source":"parcels","type":null},{"function":"operations::frozen::record::mysql::quota","source":"parcels","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '6a15f77e-0c5c-11f2-8fe5-02fc00000001');
