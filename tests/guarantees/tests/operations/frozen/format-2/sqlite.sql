-- The records of builds and positions, and a message that was kept for `mail`. Do not edit them; see ../mod.rs.
-- Recorded at: 1799550424

INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('audit', '[{"consumer":"audit","id":"cloudevents,property","scope":null,"source":"orders","type":null}]', 1296000, 604800);
INSERT INTO inbox_consumers (consumer_name, id_rules, processed_retention_secs, stored_retention_secs)
    VALUES ('mail', '[{"consumer":"mail","id":"cloudevents,property","scope":null,"source":"orders","type":null}]', 1296000, 604800);

INSERT INTO inbox_builds (name, revision, record)
    VALUES ('1b4795b4a5622d18a6a2b1623e76a70610ce4e33407ccb132c4a5b4a58e0cdbf', 1, '{"source":"orders","queues":[{"name":"the queue `orders`","broker":"memory:7360-1"}],"consumers":["audit","mail"],"sources":["orders"],"format":{"type":null,"key":null,"max_decompressed_size":null,"has_transform":false,"id_origin":null},"subscriptions":[{"consumer":"audit","type":null,"function":null,"is_stored":false,"id":["cloudevents","property"],"scope":null,"tenant":null,"created_at":null,"not_before":null,"key":"payload:/account","requires_key":false},{"consumer":"mail","type":null,"function":null,"is_stored":false,"id":["cloudevents","property"],"scope":null,"tenant":null,"created_at":null,"not_before":null,"key":"payload:/account","requires_key":false}],"poll_interval":{"secs":0,"nanos":50000000},"since":{"secs_since_epoch":1799550420,"nanos_since_epoch":986000000},"started":1}');

INSERT INTO inbox_positions (source, consumer_name, record)
    VALUES ('orders', 'settlement', '{"partitions":{},"schedules":{"0 3 * * * utc":{"since":{"secs_since_epoch":1736478422,"nanos_since_epoch":701683928},"seen_at":{"secs_since_epoch":1799550423,"nanos_since_epoch":37000000}}},"is_accepted":false}');
INSERT INTO inbox_positions (source, consumer_name, record)
    VALUES ('stream', 'billing', '{"partitions":{"orders":{"first":"33195846104192520955201981513729","reached":"33195846104192520955201981513729","at":{"secs_since_epoch":1799550424,"nanos_since_epoch":198000000},"is_behind":false}},"schedules":{},"is_accepted":false}');

INSERT INTO inbox_messages (consumer_name, message_id, source, status, headers, payload, stored_at, next_attempt_at, ordering_key, message_type, received_at, is_stored, is_retry, lost_leases, last_error)
    VALUES ('mail', 'm-0', 'orders', 'pending', '{"content_type":null,"correlation_id":null,"headers":[],"id":"m-0","key":null,"published_at":null,"type":"Placed"}', X'7b226163636f756e74223a226163632d31227d', '2027-01-10T03:07:01.924Z', '2027-01-10T03:07:01.924Z', 'acc-1', 'Placed', '2027-01-10T03:07:01.924Z', 2, 0, 0, 'kept by a process that lacks this subscription');
