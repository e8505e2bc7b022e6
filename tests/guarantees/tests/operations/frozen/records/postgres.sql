-- The rows of consumers with handlers, schedules and watermarks on record. Do not edit them; see ../mod.rs.
-- Recorded at: 1735948801

INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:11.338334+00', 5228923105820655266, 'paid-1', 'billing', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:01:00.768976+00', 1563979220056677169, 'settle@2025-01-01T00:00Z', 'settlement', 'settle', '\x5d94a57e8f4685be');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-02 00:01:00.902556+00', 7320168477856057612, 'settle@2025-01-02T00:00Z', 'settlement', 'settle', '\x26fbf5c50b5a037f');

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('293406ed684d81236a7a0b8afe012e23', 'ada', 'close the circuit breaker of consumer `replicated`', 'done', '2025-01-04 00:00:01.084519+00', '2025-01-04 00:00:01.094745+00');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('4bf5bb3c6065c3ae8e5efa2e6c219030', 'ada', 'accept the id rules 3c2b151fd10b of consumer `billing`', 'done', '2025-01-01 00:00:11.47875+00', '2025-01-01 00:00:11.488706+00');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('4f368df3e19b830d02fdd7f60eb3bd84', 'ada', 'purge expired rows (consumer = "archive")', '1 deleted', '2025-01-04 00:00:00.931182+00', '2025-01-04 00:00:00.967012+00');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('c12d76d1ecded3fa5fee14a10ea75876', 'ada', 'reset the retention of consumer `replicated`', 'done', '2025-01-04 00:00:01.099315+00', '2025-01-04 00:00:01.107806+00');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, watermark)
    VALUES ('archive', '[{"consumer":"archive","created_at":"header:created-at","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::postgres::archive_all","source":"orders","types":[]}]', 172800, 604800, '2025-01-02 00:00:00.001094+00');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::records::postgres::handlers::charge","source":"orders","types":[]},{"accepted":"3c2b151fd10b"}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, retention_reset_at, standbys, breaker_closed_at)
    VALUES ('replicated', '[{"consumer":"replicated","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::postgres::replicated","source":"orders","types":[]}]', '2025-01-04 00:00:01.10465+00', '{"count":1,"names":[]}', '2025-01-04 00:00:01.090361+00');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('settlement', '[{"consumer":"settlement","id":"tick:settle","scope":null,"source":"clock","type":null},{"function":"operations::frozen::record::postgres::settle","source":"clock","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '6ca76173-6cef-4e2b-baae-270a11abf7a8');
