-- The rows of consumers with handlers, schedules and watermarks on record. Do not edit them; see ../mod.rs.
-- Recorded at: 1735948800

INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('paid-1', 'billing', '2025-01-01T00:00:10.746Z', 'OrderPlaced', X'0b4e454870318527', 4108447830070532949);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('settle@2025-01-01T00:00Z', 'settlement', '2025-01-01T00:01:00.921Z', 'settle', X'5d94a57e8f4685be', 8255334954772769927);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('settle@2025-01-02T00:00Z', 'settlement', '2025-01-02T00:01:00.995Z', 'settle', X'26fbf5c50b5a037f', 5644917918523410292);

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('5e83bab4d6c23b319cb6a298f03f9e34', 'ada', 'close the circuit breaker of consumer `replicated`', 'done', '2025-01-04T00:00:00.083Z', '2025-01-04T00:00:00.087Z');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('64f9d7c127a87abe3de3039a8be1e087', 'ada', 'accept the id rules 3c2b151fd10b of consumer `billing`', 'done', '2025-01-01T00:00:10.799Z', '2025-01-01T00:00:10.803Z');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('890b820e851bc8dcc4c867c5e94c2d5d', 'ada', 'purge expired rows (consumer = "archive")', '1 deleted', '2025-01-04T00:00:00.013Z', '2025-01-04T00:00:00.028Z');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('c2bb92c3eed7482055b27731241c122c', 'ada', 'reset the retention of consumer `replicated`', 'done', '2025-01-04T00:00:00.088Z', '2025-01-04T00:00:00.092Z');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, watermark)
    VALUES ('archive', '[{"consumer":"archive","created_at":"header:created-at","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::sqlite::archive_all","source":"orders","types":[]}]', 172800, 604800, '2025-01-02T00:00:00.000Z');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('billing', '[{"consumer":"billing","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::records::slow_sqlite::handlers::charge","source":"orders","types":[]},{"accepted":"3c2b151fd10b"}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, retention_reset_at, breaker_closed_at)
    VALUES ('replicated', '[{"consumer":"replicated","id":"cloudevents,property","scope":null,"source":"orders","type":null},{"function":"operations::frozen::record::sqlite::replicated","source":"orders","types":[]}]', '2025-01-04T00:00:00.090Z', '2025-01-04T00:00:00.085Z');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('settlement', '[{"consumer":"settlement","id":"tick:settle","scope":null,"source":"clock","type":null},{"function":"operations::frozen::record::sqlite::settle","source":"clock","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '0d962472dbb4145e769f936ee9b0aa8f');
