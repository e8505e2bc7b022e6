-- The rows of consumers whose claims are held or released. Do not edit them; see ../mod.rs.
-- Recorded at: 1736211600

INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'catching_up', '2025-01-01 00:00:00.674926', 'OrderPlaced', X'0b4e454870318527', 6188587413477909533);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'caught_up', '2025-01-01 00:00:00.677996', 'OrderPlaced', X'0b4e454870318527', 3695144507821817019);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'paused', '2025-01-01 00:00:00.679102', 'OrderPlaced', X'0b4e454870318527', 2505056667458818749);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'released', '2025-01-01 00:00:00.682974', 'OrderPlaced', X'0b4e454870318527', 5774056369387984386);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'retired', '2025-01-01 00:00:00.683693', 'OrderPlaced', X'0b4e454870318527', 2199358628095625551);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-0', 'stopped', '2025-01-01 00:00:00.677742', 'OrderPlaced', X'0b4e454870318527', 482995095870399569);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'catching_up', '2025-01-04 00:00:00.769821', 'OrderPlaced', X'0b4e454870318527', 2659904251442291460);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'caught_up', '2025-01-04 00:00:00.766538', 'OrderPlaced', X'0b4e454870318527', 7807226554841264653);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'paused', '2025-01-04 00:00:01.114123', 'OrderPlaced', X'0b4e454870318527', 943832538361514730);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'released', '2025-01-04 00:00:00.766660', 'OrderPlaced', X'0b4e454870318527', 1967383936826690790);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'retired', '2025-01-04 00:00:00.767583', 'OrderPlaced', X'0b4e454870318527', 7791588578917712663);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-3', 'stopped', '2025-01-04 00:00:00.765553', 'OrderPlaced', X'0b4e454870318527', 3690523058269238823);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-6', 'catching_up', '2025-01-07 01:00:00.512413', 'OrderPlaced', X'0b4e454870318527', 7600217156153983866);
INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at, message_type, payload_hash, claim_nonce)
    VALUES ('day-6', 'caught_up', '2025-01-07 00:00:00.279191', 'OrderPlaced', X'0b4e454870318527', 8351684761456300133);

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('5cc8cbfeddde9f77304409cd0ff66964', 'ada', 'pause consumer `paused`', 'done', '2025-01-04 00:00:01.119252', '2025-01-04 00:00:01.126548');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('9135ef5ee54d6fc03e651a688c9480bf', 'ada', 'pause consumer `released`', 'done', '2025-01-04 00:00:01.130205', '2025-01-04 00:00:01.138280');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('d7b077208da97940992efe8b0579113e', 'ada', 'release the claims of consumer `retired`', 'done', '2025-01-07 00:00:00.160600', '2025-01-07 00:00:00.175268');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('fe5f0d45af975f9d8b99faca94e22f43', 'ada', 'release the claims of consumer `released`', 'done', '2025-01-07 00:00:00.142044', '2025-01-07 00:00:00.155479');

INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('holds', '', '{"catching_up":{"receiving_at":{"secs_since_epoch":1736211600,"nanos_since_epoch":728458000},"catching_up":{"held_since":{"secs_since_epoch":1735948800,"nanos_since_epoch":900713000},"behind_at":{"secs_since_epoch":1736211600,"nanos_since_epoch":728458000},"drained_at":null,"was_empty":false},"released_pause":null},"caught_up":{"receiving_at":{"secs_since_epoch":1736208000,"nanos_since_epoch":399822000},"catching_up":{"held_since":{"secs_since_epoch":1735948800,"nanos_since_epoch":900713000},"behind_at":{"secs_since_epoch":1736208000,"nanos_since_epoch":399822000},"drained_at":{"secs_since_epoch":1736208000,"nanos_since_epoch":399822000},"was_empty":true},"released_pause":null},"released":{"receiving_at":null,"catching_up":null,"released_pause":{"secs_since_epoch":1735948801,"nanos_since_epoch":134929000}},"retired":{"receiving_at":null,"catching_up":null,"released_pause":null},"stopped":{"receiving_at":{"secs_since_epoch":1735948800,"nanos_since_epoch":900713000},"catching_up":null,"released_pause":null}}', '2025-01-07 01:00:00.740528', '2025-01-07 01:00:00.740528');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('catching_up', '[{"consumer":"catching_up","id":"cloudevents,property","scope":null,"source":"catching_up","type":null},{"function":"operations::frozen::record::mysql::catching_up","source":"catching_up","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('caught_up', '[{"consumer":"caught_up","id":"cloudevents,property","scope":null,"source":"caught_up","type":null},{"function":"operations::frozen::record::mysql::caught_up","source":"caught_up","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, paused_at, paused_by)
    VALUES ('paused', '[{"consumer":"paused","id":"cloudevents,property","scope":null,"source":"paused","type":null},{"function":"operations::frozen::record::mysql::paused","source":"paused","types":[]}]', 172800, 604800, '2025-01-04 00:00:01.123489', 'ada');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, paused_at, paused_by)
    VALUES ('released', '[{"consumer":"released","id":"cloudevents,property","scope":null,"source":"released","type":null},{"function":"operations::frozen::record::mysql::released","source":"released","types":[]}]', 172800, 604800, '2025-01-04 00:00:01.134929', 'ada');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('retired', '[{"consumer":"retired","id":"cloudevents,property","scope":null,"source":"retired","type":null},{"function":"operations::frozen::record::mysql::retired","source":"retired","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('stopped', '[{"consumer":"stopped","id":"cloudevents,property","scope":null,"source":"stopped","type":null},{"function":"operations::frozen::record::mysql::stopped","source":"stopped","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '6947f972-0c5c-11f2-8fe5-02fc00000001');
