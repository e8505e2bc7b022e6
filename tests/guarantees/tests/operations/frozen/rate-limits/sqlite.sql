-- The rows of rate limits, and of the messages that wait for them. Do not edit them; see ../mod.rs.
-- Recorded at: 1735689600

INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('called-1', 'shipping', '2025-01-01T00:00:00.275Z', 'OrderPlaced', X'0b4e454870318527', 482629337505781675);

INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (1, 'billing', 'busy-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"busy-1","key":"a","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.249Z', '2025-01-01T00:10:00.249Z', 'a', 'OrderPlaced', '2025-01-01T00:00:00.237Z', '2025-01-01T00:10:00.249Z', 2, 1, 0, 'in the step `call`: the service behind the rate limit `provider` asked for a wait');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases)
    VALUES (2, 'billing', 'behind-1', 'orders', 'waiting', '{"content_type":null,"correlation_id":null,"headers":[],"id":"behind-1","key":"a","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.254Z', '2025-01-01T00:00:00.254Z', 'a', 'OrderPlaced', '2025-01-01T00:00:00.254Z', 2, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (3, 'billing', 'other-1', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"other-1","key":"b","published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.261Z', '2025-01-01T00:10:00.198Z', 'b', 'OrderPlaced', '2025-01-01T00:00:00.256Z', '2025-01-01T00:10:00.198Z', 2, 1, 0, 'a step waits for the rate limit `provider`');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, done_at, is_stored, is_retry, lost_leases)
    VALUES (4, 'shipping', 'called-1', 'parcels', 'done', '{"content_type":null,"correlation_id":null,"headers":[],"id":"called-1","key":null,"published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.263Z', '2025-01-01T00:00:00.275Z', 'OrderPlaced', '2025-01-01T00:00:00.263Z', '2025-01-01T00:00:00.275Z', 1, 0, 0);
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (5, 'shipping', 'waiting-1', 'parcels', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-1","key":null,"published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.300Z', '2025-01-01T00:10:00.273Z', 'OrderPlaced', '2025-01-01T00:00:00.292Z', '2025-01-01T00:00:00.292Z', '2025-01-01T00:10:00.273Z', 1, 1, 0, 'a step waits for the rate limit `quota`');
INSERT INTO inbox_messages (id, consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, message_type, received_at, delayed_since, requested_until, is_stored, is_retry, lost_leases, last_error)
    VALUES (6, 'shipping', 'waiting-2', 'parcels', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"waiting-2","key":null,"published_at":null,"type":"OrderPlaced"}', CAST('{"account":"acc-1","amount":100}' AS BLOB), '2025-01-01T00:00:00.324Z', '2025-01-01T00:20:00.323Z', 'OrderPlaced', '2025-01-01T00:00:00.317Z', '2025-01-01T00:00:00.317Z', '2025-01-01T00:20:00.323Z', 1, 1, 0, 'a step waits for the rate limit `quota`');

INSERT INTO inbox_locks (name)
    VALUES ('order of billing');

INSERT INTO inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at)
    VALUES ('busy-1', 'billing', 'call', '6897009541e3467f', '1970-01-01T00:00:00.000Z', '2025-01-01T00:00:00.242Z');
INSERT INTO inbox_steps (message_id, consumer_name, step, result, payload_hash, leased_by, leased_until, written_at)
    VALUES ('called-1', 'shipping', 'call', CAST('null' AS BLOB), X'0b4e454870318527', 'd50534187ca5e9f7', '2025-01-01T00:00:30.273Z', '2025-01-01T00:00:00.274Z');

INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('rate_limit', 'provider', '{"last_permit":-18000,"held_until":599988000,"next_ticket":599989050,"next_priority_ticket":-18000,"waits":{"billing":599988000}}', '2025-01-01T00:00:00.259Z', '2025-01-01T00:00:00.241Z');
INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('rate_limit', 'quota', '{"last_permit":-50000,"held_until":-51000,"next_ticket":1800100000,"next_priority_ticket":-51000,"waits":{"shipping":1200050000}}', '2025-01-01T00:00:00.322Z', '2025-01-01T00:00:00.271Z');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::sqlite::limited","source":"orders","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('shipping', '[{"consumer":"shipping","id":"cloudevents,property","scope":null,"source":"parcels","type":null},{"function":"operations::frozen::record::sqlite::quota","source":"parcels","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '308747da24d74e38b77ed7bc753405e5');
