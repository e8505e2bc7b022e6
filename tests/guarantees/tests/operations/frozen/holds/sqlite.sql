-- The rows of consumers whose claims are held or released. Do not edit them; see ../mod.rs.
-- Recorded at: 1736211601

INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'catching_up', '2025-01-01T00:00:00.362Z', 'OrderPlaced', X'0b4e454870318527', 3332290008185071217);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'caught_up', '2025-01-01T00:00:00.364Z', 'OrderPlaced', X'0b4e454870318527', 5914359380629850299);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'paused', '2025-01-01T00:00:00.365Z', 'OrderPlaced', X'0b4e454870318527', 407543999041436089);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'released', '2025-01-01T00:00:00.366Z', 'OrderPlaced', X'0b4e454870318527', 4246360883858286000);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'retired', '2025-01-01T00:00:00.367Z', 'OrderPlaced', X'0b4e454870318527', 3978768276642185128);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'stopped', '2025-01-01T00:00:00.360Z', 'OrderPlaced', X'0b4e454870318527', 5960124206699329800);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'catching_up', '2025-01-04T00:00:00.435Z', 'OrderPlaced', X'0b4e454870318527', 2548342873203750321);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'caught_up', '2025-01-04T00:00:00.430Z', 'OrderPlaced', X'0b4e454870318527', 7817592103797609935);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'paused', '2025-01-04T00:00:00.631Z', 'OrderPlaced', X'0b4e454870318527', 5846917580207692464);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'released', '2025-01-04T00:00:00.432Z', 'OrderPlaced', X'0b4e454870318527', 3846591597041181911);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'retired', '2025-01-04T00:00:00.433Z', 'OrderPlaced', X'0b4e454870318527', 8319295821282103045);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'stopped', '2025-01-04T00:00:00.434Z', 'OrderPlaced', X'0b4e454870318527', 7143014785087514086);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-6', 'catching_up', '2025-01-07T01:00:00.925Z', 'OrderPlaced', X'0b4e454870318527', 6265338947066083322);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-6', 'caught_up', '2025-01-07T00:00:00.717Z', 'OrderPlaced', X'0b4e454870318527', 5906472193379858076);

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('1408b13e42ed3cc33ecab8c0a2d00a41', 'ada', 'pause consumer `paused`', 'done', '2025-01-04T00:00:00.634Z', '2025-01-04T00:00:00.638Z');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('6ffc0919bb5a655af98e3ad0d5356e81', 'ada', 'release the claims of consumer `retired`', 'done', '2025-01-07T00:00:00.652Z', '2025-01-07T00:00:00.657Z');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('c8e91c8a9ab9928266d90dfa5c4e94a3', 'ada', 'release the claims of consumer `released`', 'done', '2025-01-07T00:00:00.646Z', '2025-01-07T00:00:00.651Z');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('dd1bb18271761686bda16229459d163a', 'ada', 'pause consumer `released`', 'done', '2025-01-04T00:00:00.640Z', '2025-01-04T00:00:00.644Z');

INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('holds', '', '{"catching_up":{"receiving_at":{"secs_since_epoch":1736211601,"nanos_since_epoch":107000000},"catching_up":{"held_since":{"secs_since_epoch":1735948800,"nanos_since_epoch":552000000},"behind_at":{"secs_since_epoch":1736211601,"nanos_since_epoch":107000000},"drained_at":null,"was_empty":false},"released_pause":null},"caught_up":{"receiving_at":{"secs_since_epoch":1736208000,"nanos_since_epoch":840000000},"catching_up":{"held_since":{"secs_since_epoch":1735948800,"nanos_since_epoch":552000000},"behind_at":{"secs_since_epoch":1736208000,"nanos_since_epoch":840000000},"drained_at":{"secs_since_epoch":1736208000,"nanos_since_epoch":840000000},"was_empty":true},"released_pause":null},"released":{"receiving_at":null,"catching_up":null,"released_pause":{"secs_since_epoch":1735948800,"nanos_since_epoch":643000000}},"retired":{"receiving_at":null,"catching_up":null,"released_pause":null},"stopped":{"receiving_at":{"secs_since_epoch":1735948800,"nanos_since_epoch":552000000},"catching_up":null,"released_pause":null}}', '2025-01-07T01:00:01.115Z', '2025-01-07T01:00:01.115Z');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('catching_up', '[{"consumer":"catching_up","id":"cloudevents,property","scope":null,"source":"catching_up","type":null},{"function":"operations::frozen::record::sqlite::catching_up","source":"catching_up","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('caught_up', '[{"consumer":"caught_up","id":"cloudevents,property","scope":null,"source":"caught_up","type":null},{"function":"operations::frozen::record::sqlite::caught_up","source":"caught_up","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, paused_at, paused_by)
    VALUES ('paused', '[{"consumer":"paused","id":"cloudevents,property","scope":null,"source":"paused","type":null},{"function":"operations::frozen::record::sqlite::paused","source":"paused","types":[]}]', 172800, 604800, '2025-01-04T00:00:00.637Z', 'ada');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, paused_at, paused_by)
    VALUES ('released', '[{"consumer":"released","id":"cloudevents,property","scope":null,"source":"released","type":null},{"function":"operations::frozen::record::sqlite::released","source":"released","types":[]}]', 172800, 604800, '2025-01-04T00:00:00.643Z', 'ada');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('retired', '[{"consumer":"retired","id":"cloudevents,property","scope":null,"source":"retired","type":null},{"function":"operations::frozen::record::sqlite::retired","source":"retired","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('stopped', '[{"consumer":"stopped","id":"cloudevents,property","scope":null,"source":"stopped","type":null},{"function":"operations::frozen::record::sqlite::stopped","source":"stopped","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '6250fd6978be4002d44553e9a15fe597');
