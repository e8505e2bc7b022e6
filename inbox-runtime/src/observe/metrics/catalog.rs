//! Every metric. Names and labels follow OpenTelemetry's semantic conventions for messaging where those have one.
#![cfg_attr(not(feature = "metrics"), expect(dead_code))]

pub(super) const CONSUMER: &str = "messaging.consumer.group.name";
pub(super) const SOURCE: &str = "messaging.destination.name";
pub(super) const SYSTEM: &str = "messaging.system";
pub(super) const TABLE: &str = "db.collection.name";

pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) unit: Option<Unit>,
    pub(super) help: &'static str,
}

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Seconds,
    Bytes,
}

macro_rules! catalog {
    ($($constant:ident $name:literal $(in $unit:ident)? $help:literal;)*) => {
        $(pub(super) const $constant: &Metric = &Metric {
            name: $name,
            unit: [$(Some(Unit::$unit),)? None][0],
            help: $help,
        };)*

        #[cfg(test)]
        const ALL: &[&Metric] = &[$($constant),*];
    };
}

catalog! {
    CONSUMED "messaging.client.consumed.messages" "Deliveries that a source has handed over.";
    SENT "messaging.client.sent.messages" "Messages of the outbox that the broker has confirmed.";
    DURATION "messaging.process.duration" in Seconds "From the claim until the commit, of a message that was processed.";
    OUTCOMES "inbox.outcomes" "What became of messages.";
    INCIDENTS "inbox.incidents" "What happened on the way, and cost no attempt.";
    LATENCY "inbox.latency" in Seconds "From publishing until the commit, where the broker tells the time.";
    DUPLICATE_AGE "inbox.duplicate.retention_used" "The age of a duplicate as a part of the retention. Beyond 1 it would have run again.";
    STOPPED "inbox.consumer.stopped" "1 while it is paused, its circuit breaker is open, or its last ten tries have failed.";
    SOURCE_UP "inbox.source.up" "1 while it is being consumed.";
    UNSETTLED "inbox.source.unsettled" "Deliveries in hand. At the prefetch the source delivers no more.";
    DATABASE_UP "inbox.database.up" "1 while the database answers.";
    ATTENTION "inbox.needs_attention" "1 while somebody must look.";
    DEAD_LETTERS "inbox.dead_letters" "Open dead letters.";
    WAITING "inbox.waiting.messages" "Messages that wait in the database.";
    OLDEST "inbox.waiting.oldest" in Seconds "For how long the oldest of them has waited.";
    BLOCKED_KEYS "inbox.blocked_keys" "Ordering keys that are blocked by a dead letter.";
    OUTBOX "inbox.outbox.messages" "Messages that are not sent.";
    OUTBOX_LAG "inbox.outbox.lag" in Seconds "The age of the oldest one that is pending or waiting.";
    ROWS "inbox.table.rows" "Rows; beyond 100,000 an estimate.";
    SIZE "inbox.table.size" in Bytes "With its indexes.";
    PURGE_LAG "inbox.table.purge_lag" in Seconds "For how long its oldest row has been due for the purge.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_lists_every_metric_and_no_other() {
        let guide = include_str!("../../../docs/guide/monitoring.md");
        let rows = guide
            .lines()
            .filter(|line| line.starts_with("| `inbox.") || line.starts_with("| `messaging."));
        let listed = rows
            .map(|row| Vec::from_iter(row.split('|').map(|cell| cell.trim().trim_matches('`'))));
        let listed = Vec::from_iter(listed.map(|cells| (cells[1], cells[4])));
        assert_eq!(
            listed,
            Vec::from_iter(ALL.iter().map(|metric| (metric.name, metric.help)))
        );
    }
}
