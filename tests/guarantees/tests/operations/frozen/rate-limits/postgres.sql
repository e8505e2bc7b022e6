-- The rows of rate limits, and of the messages that wait for them. Do not edit them; see ../mod.rs.
-- Recorded at: 1735689601

INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:01.011536+00', 1096742213547994556, 'called-1', 'shipping', 'OrderPlaced', '\x0b4e454870318527');

INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (1, 'billing', 'busy-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"busy-1","key":"a","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.976937+00', '2025-01-01 00:10:00.976937+00', 'a', 'OrderPlaced', '2025-01-01 00:00:00.955443+00', '2025-01-01 00:10:00.976937+00', 2, 1, 0, 'in the step `call`: the service behind the rate limit `provider` asked for a wait');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases) OVERRIDING SYSTEM VALUE
    VALUES (2, 'billing', 'behind-1', 'orders', 'waiting', '{"content_type":null,"correlation_id":null,"headers":[],"id":"behind-1","key":"a","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.986891+00', '2025-01-01 00:00:00.986891+00', 'a', 'OrderPlaced', '2025-01-01 00:00:00.986891+00', 2, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (3, 'billing', 'other-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"other-1","key":"b","published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:00.994819+00', '2025-01-01 00:10:00.923344+00', 'b', 'OrderPlaced', '2025-01-01 00:00:00.989858+00', '2025-01-01 00:10:00.923344+00', 2, 1, 0, 'a step waits for the rate limit `provider`');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, done_at, is_stored, is_retry, lost_leases) OVERRIDING SYSTEM VALUE
    VALUES (4, 'shipping', 'called-1', 'parcels', 'done', '{"content_type":null,"correlation_id":null,"headers":[],"id":"called-1","key":null,"published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:01.00263+00', '2025-01-01 00:00:01.012373+00', 'OrderPlaced', '2025-01-01 00:00:01.00263+00', '2025-01-01 00:00:01.012373+00', 1, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (5, 'shipping', 'waiting-1', 'parcels', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-1","key":null,"published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:01.041723+00', '2025-01-01 00:10:01.010623+00', 'OrderPlaced', '2025-01-01 00:00:01.032315+00', '2025-01-01 00:00:01.032315+00', '2025-01-01 00:10:01.010623+00', 1, 1, 0, 'a step waits for the rate limit `quota`');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error) OVERRIDING SYSTEM VALUE
    VALUES (6, 'shipping', 'waiting-2', 'parcels', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-2","key":null,"published_at":null,"type":"OrderPlaced"}', '{"account":"acc-1","amount":100}', '2025-01-01 00:00:01.070209+00', '2025-01-01 00:20:01.060262+00', 'OrderPlaced', '2025-01-01 00:00:01.061078+00', '2025-01-01 00:00:01.061078+00', '2025-01-01 00:20:01.060262+00', 1, 1, 0, 'a step waits for the rate limit `quota`');
SELECT setval(pg_get_serial_sequence('inbox_messages', 'id'), max(id)) FROM inbox_messages;

INSERT INTO inbox_locks (name)
    VALUES ('order of billing');

INSERT INTO inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at)
    VALUES ('busy-1', 'billing', 'call', 'a641e7e4b4344aa1', '1970-01-01 00:00:00+00', '2025-01-01 00:00:00.966193+00');
INSERT INTO inbox_steps (message_id, consumer_name, step, result, payload_hash, leased_by, leased_until, written_at)
    VALUES ('called-1', 'shipping', 'call', 'null', '\x0b4e454870318527', '797b3e09c2bc74c8', '2025-01-01 00:00:31.009173+00', '2025-01-01 00:00:01.010754+00');

INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('rate_limit', 'provider', '{"last_permit":-27259,"held_until":599979416,"next_ticket":599980466,"next_priority_ticket":-28058,"waits":{"billing":599979416}}', '2025-01-01 00:00:00.992235+00', '2025-01-01 00:00:00.964177+00');
INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('rate_limit', 'quota', '{"last_permit":-59235,"held_until":-59561,"next_ticket":1800090765,"next_priority_ticket":-59561,"waits":{"shipping":1200040765}}', '2025-01-01 00:00:01.067504+00', '2025-01-01 00:00:01.007943+00');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::postgres::limited","source":"orders","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('shipping', '[{"consumer":"shipping","id":"cloudevents,property","scope":null,"source":"parcels","type":null},{"function":"operations::frozen::record::postgres::quota","source":"parcels","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '2bce7cab-90ed-416f-ad68-29a56077597b');
