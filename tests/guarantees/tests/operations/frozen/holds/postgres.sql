-- The rows of consumers whose claims are held or released. Do not edit them; see ../mod.rs.
-- Recorded at: 1736211600

INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:01.356439+00', 353678105753569717, 'day-0', 'caught_up', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:01.357717+00', 4769692560719570228, 'day-0', 'retired', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:01.35868+00', 6046900143060953748, 'day-0', 'catching_up', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:01.361779+00', 4099515073396653354, 'day-0', 'paused', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:01.370919+00', 4195655332680295394, 'day-0', 'released', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-01 00:00:01.371268+00', 9083696632293701053, 'day-0', 'stopped', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-04 00:00:00.530634+00', 6914425913154644191, 'day-3', 'stopped', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-04 00:00:00.532977+00', 5042805652994369594, 'day-3', 'released', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-04 00:00:00.535502+00', 7111309483142004601, 'day-3', 'catching_up', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-04 00:00:00.535507+00', 1016728736464570773, 'day-3', 'caught_up', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-04 00:00:00.542155+00', 1267112415033277956, 'day-3', 'retired', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-04 00:00:00.855539+00', 1230765846786276830, 'day-3', 'paused', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-07 00:00:01.092422+00', 8744151628815966233, 'day-6', 'caught_up', 'OrderPlaced', '\x0b4e454870318527');
INSERT INTO inbox_processed_messages (received_at, claim_nonce, message_id, consumer_name, message_type, payload_hash)
    VALUES ('2025-01-07 01:00:00.401302+00', 7400740270495548380, 'day-6', 'catching_up', 'OrderPlaced', '\x0b4e454870318527');

INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('2949d20645857f730efec54aadd8ebec', 'ada', 'release the claims of consumer `released`', 'done', '2025-01-07 00:00:00.897498+00', '2025-01-07 00:00:00.912481+00');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('3ddfd92523443804af8e8648309484be', 'ada', 'release the claims of consumer `retired`', 'done', '2025-01-07 00:00:00.917203+00', '2025-01-07 00:00:00.929653+00');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('63b0fd8e9d283128806dc3b8a7356ea3', 'ada', 'pause consumer `released`', 'done', '2025-01-04 00:00:00.879954+00', '2025-01-04 00:00:00.89181+00');
INSERT INTO inbox_audit (audit_id, actor, action, result, started_at, finished_at)
    VALUES ('c55fb220066afa9b2be02f85efb4f398', 'ada', 'pause consumer `paused`', 'done', '2025-01-04 00:00:00.863862+00', '2025-01-04 00:00:00.874648+00');

INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
    VALUES ('holds', '', '{"catching_up":{"receiving_at":{"secs_since_epoch":1736211600,"nanos_since_epoch":651790000},"catching_up":{"held_since":{"secs_since_epoch":1735948800,"nanos_since_epoch":682422000},"behind_at":{"secs_since_epoch":1736211600,"nanos_since_epoch":651790000},"drained_at":null,"was_empty":false},"released_pause":null},"caught_up":{"receiving_at":{"secs_since_epoch":1736208001,"nanos_since_epoch":245376000},"catching_up":{"held_since":{"secs_since_epoch":1735948800,"nanos_since_epoch":682422000},"behind_at":{"secs_since_epoch":1736208001,"nanos_since_epoch":245376000},"drained_at":{"secs_since_epoch":1736208001,"nanos_since_epoch":245376000},"was_empty":true},"released_pause":null},"released":{"receiving_at":null,"catching_up":null,"released_pause":{"secs_since_epoch":1735948800,"nanos_since_epoch":886772000}},"retired":{"receiving_at":null,"catching_up":null,"released_pause":null},"stopped":{"receiving_at":{"secs_since_epoch":1735948800,"nanos_since_epoch":682422000},"catching_up":null,"released_pause":null}}', '2025-01-07 01:00:00.666417+00', '2025-01-07 01:00:00.666417+00');

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('catching_up', '[{"consumer":"catching_up","id":"cloudevents,property","scope":null,"source":"catching_up","type":null},{"function":"operations::frozen::record::postgres::catching_up","source":"catching_up","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('caught_up', '[{"consumer":"caught_up","id":"cloudevents,property","scope":null,"source":"caught_up","type":null},{"function":"operations::frozen::record::postgres::caught_up","source":"caught_up","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, paused_at, paused_by)
    VALUES ('paused', '[{"consumer":"paused","id":"cloudevents,property","scope":null,"source":"paused","type":null},{"function":"operations::frozen::record::postgres::paused","source":"paused","types":[]}]', 172800, 604800, '2025-01-04 00:00:00.870101+00', 'ada');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs, paused_at, paused_by)
    VALUES ('released', '[{"consumer":"released","id":"cloudevents,property","scope":null,"source":"released","type":null},{"function":"operations::frozen::record::postgres::released","source":"released","types":[]}]', 172800, 604800, '2025-01-04 00:00:00.886772+00', 'ada');
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('retired', '[{"consumer":"retired","id":"cloudevents,property","scope":null,"source":"retired","type":null},{"function":"operations::frozen::record::postgres::retired","source":"retired","types":[]}]', 172800, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('stopped', '[{"consumer":"stopped","id":"cloudevents,property","scope":null,"source":"stopped","type":null},{"function":"operations::frozen::record::postgres::stopped","source":"stopped","types":[]}]', 172800, 604800);

DELETE FROM inbox_namespace;
INSERT INTO inbox_namespace (id, namespace)
    VALUES (1, '69ab88ef-b79a-460b-8467-2e1748e9ce1c');
