//! Finds messages that were deleted unread, from the positions of a stream and its consumer.

use serde_json::Value;

use super::filters::{cover_stream, filters};

/// The positions at one check.
#[derive(Debug, Clone)]
pub(super) struct Positions {
    /// When the consumer was created. A recreated one counts from zero.
    created: Value,
    /// The sequence number up to which the stream has no messages left.
    pub(super) removed: i64,
    /// The sequence number that the consumer has reached.
    delivered: i64,
    /// The number of its deliveries, including redeliveries.
    deliveries: i64,
}

impl Positions {
    /// Returns `None` if the consumer is not meant to receive every message, because its positions then prove nothing.
    pub(super) fn of(stream: &Value, consumer: &Value) -> Option<Self> {
        let (kept, wanted) = (&stream["config"], &consumer["config"]);
        let is_compacted =
            kept["max_msgs_per_subject"].as_i64() > Some(0) || kept["allow_rollup_hdrs"] == true;
        if is_compacted || !cover_stream(&filters(wanted), kept) {
            return None;
        }
        Some(Self {
            created: consumer["created"].clone(),
            removed: stream["state"]["first_seq"].as_i64()? - 1,
            delivered: consumer["delivered"]["stream_seq"].as_i64()?,
            deliveries: consumer["delivered"]["consumer_seq"].as_i64()?,
        })
    }

    /// Returns a lower bound for the messages that were deleted unread, if there are any.
    pub(super) fn missed(&self, earlier: Option<&Self>) -> Option<i64> {
        // The consumer may have passed a gap since the earlier check. It has then moved further than its deliveries
        // account for, and the stream no longer has the message that was next.
        let passed = earlier
            .filter(|earlier| earlier.created == self.created && earlier.passed() < self.removed)
            .map_or(0, |earlier| self.undelivered() - earlier.undelivered());
        let missed = passed.max(self.removed - self.delivered);
        (missed > 0).then_some(missed)
    }

    /// The sequence number after which the next new delivery comes.
    fn passed(&self) -> i64 {
        self.delivered.max(self.removed)
    }

    fn undelivered(&self) -> i64 {
        self.passed() - self.deliveries
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn filters_and_compaction_are_not_losses() {
        let missed = |kept, wanted| {
            let stream = json!({"config": kept, "state": {"first_seq": 8}});
            let consumer =
                json!({"config": wanted, "delivered": {"stream_seq": 1, "consumer_seq": 1}});
            Positions::of(&stream, &consumer)?.missed(None)
        };
        assert_eq!(
            missed(json!({"max_msgs_per_subject": -1}), json!({})),
            Some(6)
        );
        assert_eq!(missed(json!({"max_msgs_per_subject": 1}), json!({})), None);
        assert_eq!(missed(json!({"allow_rollup_hdrs": true}), json!({})), None);
        assert_eq!(missed(json!({}), json!({"filter_subject": "a"})), None);
        assert_eq!(missed(json!({}), json!({"filter_subjects": ["a"]})), None);
        let two = || json!({"subjects": ["a", "b"]});
        assert_eq!(missed(two(), json!({"filter_subject": "a"})), None);
        assert_eq!(missed(two(), json!({"filter_subject": "*"})), Some(6));
    }
}
