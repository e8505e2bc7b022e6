//! The names that cannot identify a message or hold its creation time. The attribute has the same rule.

inbox_macros::no_identity!();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_timestamps_are_known_in_any_spelling() {
        for name in [
            "SentTimestamp",
            "timestamp_in_ms",
            "Nats-Time-Stamp",
            "Date",
        ] {
            assert!(why_no_time(name).is_some(), "{name}");
        }
        for name in [inbox_core::outbox::CREATED_AT, "ce-time", "x-occurred-at"] {
            assert!(why_no_time(name).is_none(), "{name}");
        }
    }

    #[test]
    fn broker_side_names_are_known_in_any_spelling() {
        for name in [
            "delivery_tag",
            "x-delivery-count",
            "x-death",
            "Redelivered",
            "offset",
            "X-Request-Id",
            "traceparent",
            "X-B3-TraceId",
            "x-retry-count",
        ] {
            assert!(why(name, true).is_some(), "{name}");
        }
        for name in ["x-event-id", "message-id", "webhook-id", "Nats-Msg-Id"] {
            assert!(why(name, false).is_none(), "{name}");
        }
        assert!(why("Sequence-Number", false).is_some());
        assert!(why("Sequence-Number", true).is_none());
    }
}
