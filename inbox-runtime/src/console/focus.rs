//! The part of the status that concerns one consumer.

use crate::admin::{ConsumerRecord, ConsumerState, ConsumerStatus, Status};

/// Falls back on the record for a consumer that has not reported in the last hour.
pub(super) fn status_of(record: &ConsumerRecord, status: &Status) -> ConsumerStatus {
    let mut consumer = status
        .consumers
        .get(&record.name)
        .cloned()
        .unwrap_or_default();
    if record.paused_at.is_some() {
        consumer.state = ConsumerState::Paused;
    }
    consumer
}

/// Keeps only the alerts, sources and processes of one consumer.
pub(super) fn narrowed(mut status: Status, name: &str, consumer: &ConsumerStatus) -> Status {
    status.alerts.retain(
        |alert| match (&alert.subject.consumer, &alert.subject.source) {
            (Some(subject), _) => subject == name,
            (None, source) => source
                .as_ref()
                .is_some_and(|it| consumer.sources.contains(it)),
        },
    );
    status
        .sources
        .retain(|source, _| consumer.sources.contains(source));
    status
        .processes
        .retain(|process| process.consumers.iter().any(|it| it == name));
    status.consumers = [(name.to_owned(), consumer.clone())].into();
    status
}
