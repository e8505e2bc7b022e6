//! Every metric. Names and labels follow OpenTelemetry's semantic conventions for messaging where those have one.
#![cfg_attr(not(all(feature = "metrics", feature = "webhooks")), allow(dead_code))]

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
    CONSUMED "messaging.client.consumed.messages" "Deliveries received from a source.";
    SENT "messaging.client.sent.messages" "Outbox messages confirmed by the broker.";
    DURATION "messaging.process.duration" in Seconds "Time from claim to commit for processed messages.";
    HANDLER_DURATION "inbox.handler.duration" in Seconds "Time of each handler call, including steps and failed calls.";
    OUTCOMES "inbox.outcomes" "Messages by outcome.";
    INCIDENTS "inbox.incidents" "Problems that did not count as an attempt.";
    LATENCY "inbox.latency" in Seconds "Time from publish to commit, if the broker reports a publish time.";
    DUPLICATE_AGE "inbox.duplicate.retention_used" "Age of a duplicate as a fraction of the retention period.";
    STOPPED "inbox.consumer.stopped" "1 if the consumer is paused or failing, or its circuit breaker is open.";
    UTILIZATION "inbox.consumer.utilization" "How busy the consumer's workers were in the last second, from 0 to 1.";
    SOURCE_UP "inbox.source.up" "1 if the source is being consumed.";
    UNSETTLED "inbox.source.unsettled" "Unacknowledged deliveries. The source stops at its prefetch limit.";
    REJECTED "inbox.source.rejected" "Requests that a webhook rejected, for example because of their signature.";
    DATABASE_UP "inbox.database.up" "1 if the database is reachable.";
    ATTENTION "inbox.needs_attention" "1 if an alert concerns this process, its consumers or the outbox.";
    SOURCE_BACKLOG "inbox.source.backlog" "The broker's count of the messages in its backlog.";
    OLDEST "inbox.consumer.oldest" in Seconds "Age of the consumer's oldest unfinished message.";
    DUE "inbox.consumer.due" "Due or rate-limited messages in the database.";
    BACKLOG "inbox.consumer.backlog" "Messages in the consumer's sources, prefetched, due, rate-limited or running.";
    BEHIND "inbox.consumer.behind" "1 if the consumer is behind.";
    DEAD_LETTERS "inbox.dead_letters" "Dead letters that have not been replayed or discarded.";
    WAITING "inbox.waiting.messages" "Messages waiting in the database.";
    BLOCKED_KEYS "inbox.blocked_keys" "Ordering keys blocked by a dead letter or a retry.";
    OUTBOX "inbox.outbox.messages" "Unsent outbox messages.";
    OUTBOX_LAG "inbox.outbox.lag" in Seconds "Age of the oldest pending or deferred outbox message.";
    COUNTS_AGE "inbox.counts.age" in Seconds "Age of the counts of dead letters, waiting messages and the outbox.";
    ROWS "inbox.table.rows" "Rows in the table, estimated above 100,000.";
    SIZE "inbox.table.size" in Bytes "Size of the table, including its indexes.";
    PURGE_LAG "inbox.table.purge_lag" in Seconds "How long the oldest row has been due for purging.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_lists_every_metric_and_no_other() {
        let guide = include_str!("../../../docs/reference/metrics.md");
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
