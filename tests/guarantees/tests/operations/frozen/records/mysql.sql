-- The rows of consumers with handlers, schedules and watermarks on record. Do not edit them; see ../mod.rs.
-- Recorded at: 1735948800

INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('paid-1', 'billing', '2025-01-01 00:00:10.851754', 'OrderPlaced', X'0b4e454870318527', 3983544120611839890);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('settle@2025-01-01T00:00Z', 'settlement', '2025-01-01 00:01:00.337780', 'settle', X'5d94a57e8f4685be', 8606548903261618198);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('settle@2025-01-02T00:00Z', 'settlement', '2025-01-02 00:01:00.515733', 'settle', X'26fbf5c50b5a037f', 7246300582902248170);

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('0ea4e0e672b4b09b2d3446ae44f3597c', 'ada', 'purge expired rows (consumer = "archive")', '1 deleted', '2025-01-04 00:00:00.533566', '2025-01-04 00:00:00.574979');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('49d1b8844d5abfc74deb524996be145c', 'ada', 'reset the retention of consumer `replicated`', 'done', '2025-01-04 00:00:00.722665', '2025-01-04 00:00:00.733431');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('5a6746e125f14f60d9feaafbb12b7c16', 'ada', 'close the circuit breaker of consumer `replicated`', 'done', '2025-01-04 00:00:00.707673', '2025-01-04 00:00:00.717997');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('a5b2bbff65ccbef83f76ddab6f5ce75b', 'ada', 'accept the id rules 3c2b151fd10b of consumer `billing`', 'done', '2025-01-01 00:00:10.956613', '2025-01-01 00:00:10.968590');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, watermark)
    VALUES ('archive', '[{"consumer":"archive","created_at":"header:created-at","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::mysql::archive_all","source":"orders","types":[]}]', 172800, 604800, '2025-01-02 00:00:00.001561');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::records::slow_mysql::handlers::charge","source":"orders","types":[]},{"accepted":"3c2b151fd10b"}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, retention_reset_at, breaker_closed_at)
    VALUES ('replicated', '[{"consumer":"replicated","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::mysql::replicated","source":"orders","types":[]}]', '2025-01-04 00:00:00.729004', '2025-01-04 00:00:00.713545');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('settlement', '[{"consumer":"settlement","id":"tick:settle","scope":null,"source":"clock","type":null},{"function":"operations::frozen::record::mysql::settle","source":"clock","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '6a90c303-0c5c-11f2-8fe5-02fc00000001');
