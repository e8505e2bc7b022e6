//! Records the local destinations and their consumers.
//!
//! A process only adds to the record. It cannot tell a retired consumer from one in another role, or a move to the
//! broker from an older version, so those changes are an operator's.

use inbox_core::__internal::ErrorClass;

use super::relay::{read_record, update_record};
use crate::context::Context;
use crate::db::{ConsumerRow, Destination, Destinations, InboxDatabase, RelayRow, TakenTypes};
use crate::observe::{AlertKind, Subject};

/// Adds the sources of this process to the record, and raises an alert for each that disagrees with it.
pub(super) async fn record<Db: InboxDatabase>(
    cx: &Context<Db>,
    sources: &Destinations,
    consumers: &[ConsumerRow],
) -> sqlx::Result<()> {
    if sources.is_empty() {
        return Ok(());
    }
    let record = read_record::<Db>(&cx.pool, cx.session_config.statements()).await?;
    let mut merged = record.clone();
    let is_new = merge(&mut merged, sources, consumers);
    if merged != record {
        match update_record(cx, |it| merge(it, sources, consumers)).await {
            // On SQLite, any long transaction causes this, and a mere renewal must not prevent startup.
            Err(error) if !is_new && Db::classify(&error) == ErrorClass::Transient => {}
            result => result.map(drop)?,
        }
    }
    for (name, source) in sources {
        let recorded = merged
            .destinations
            .get(name)
            .filter(|it| it.is_local != source.is_local);
        let detail = recorded.map(|_| match source.is_local {
            true => format!(
                "the source `{name}` is local, but relays send that destination to the broker; after a rollback, run \
                 `inbox outbox move {name} --to local`"
            ),
            false => format!(
                "the source `{name}` reads from a broker, but that destination is local; once every instance has the \
                 broker, run `inbox outbox move {name} --to broker`"
            ),
        });
        let alerts = cx.monitor.alerts().about(Subject::source(name));
        alerts.set(AlertKind::DestinationMoving, detail);
    }
    Ok(())
}

/// Returns `true` if it has added something, rather than only renewed types.
fn merge(record: &mut RelayRow, sources: &Destinations, consumers: &[ConsumerRow]) -> bool {
    let mut is_new = false;
    for (name, source) in sources {
        if source.is_local && !record.destinations.contains_key(name) {
            // If the source had a broker before, the consumers of other roles still expect its messages.
            let earlier = consumers.iter().filter(|row| {
                let mut entries = row.routing_entries().into_iter().flatten();
                entries.any(|entry| entry.subscription.source.as_ref() == Some(name))
            });
            let destination = Destination {
                is_local: true,
                consumers: earlier
                    .map(|row| (row.name.clone(), TakenTypes::default()))
                    .collect(),
            };
            record.destinations.insert(name.clone(), destination);
            is_new = true;
        }
        if let Some(destination) = record.destinations.get_mut(name) {
            for (consumer, own) in &source.consumers {
                let types = destination.consumers.entry(consumer.clone()).or_default();
                is_new |= !types.has_recorded(own);
                types.renew(own, record.minute);
            }
        }
    }
    is_new
}
