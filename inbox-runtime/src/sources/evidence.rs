//! Looks up some of a log's messages in the tables. A message that could lack a record for any other reason than a wrong
//! position proves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use inbox_core::Envelope;
use inbox_core::adapter::SourceError;

use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::context::Context;
use crate::db::{
    BuildRecord, BuildRecords, BuildRows, ClaimKey, ConsumerRow, ConsumerRows, InboxDatabase,
    MarkRows, Marks, Received, StatisticsRows,
};
use crate::routing::{Identity, Route, identify};

/// How long after its record every process keeps messages for a subscription.
const NOTICED_AFTER: Duration = Duration::from_mins(1);

/// How long a message may have been finished before the position passed it.
const MAX_ACK_DELAY: Duration = Duration::from_mins(10);

const MAX_LOOKUPS: usize = 256;

/// The recorded facts about one source.
pub(super) struct Evidence<'a, Db: InboxDatabase> {
    pub(super) cx: &'a Context<Db>,
    pub(super) route: &'a Route<Db>,
    /// The record of each of this process's consumers for the source.
    pub(super) marks: BTreeMap<String, Marks>,
    #[cfg(feature = "cron")]
    pub(super) other_marks: BTreeMap<String, Marks>,
    /// The database's time.
    pub(super) now: SystemTime,
    pub(super) consumers: Vec<ConsumerRow>,
    pub(super) builds: BuildRecords,
}

pub(super) fn unreadable(error: sqlx::Error) -> SourceError {
    SourceError::with_source("its position cannot be compared with the database", error)
}

impl<'a, Db: InboxDatabase> Evidence<'a, Db> {
    pub(super) async fn read(cx: &'a Context<Db>, route: &'a Route<Db>) -> sqlx::Result<Self> {
        let reading = read(
            &cx.pool,
            cx.session_config.statements(),
            |conn, statements| {
                Box::pin(async move {
                    let mut other_marks = MarkRows::<Db>::new(conn, *statements)
                        .of(&route.source)
                        .await?;
                    let own = BTreeSet::from_iter(route.handlers().map(|it| it.spec.consumer));
                    let marks = own
                        .into_iter()
                        .map(|it| (it.to_owned(), other_marks.remove(it).unwrap_or_default()));
                    Ok(Self {
                        cx,
                        route,
                        marks: marks.collect(),
                        #[cfg(feature = "cron")]
                        other_marks,
                        now: Db::now(conn).await?,
                        consumers: ConsumerRows::<Db>::new(conn, *statements).all().await?,
                        builds: BuildRows::<Db>::new(conn, *statements).all().await?,
                    })
                })
            },
        );
        with_timeout(STATEMENT_LIMIT, "reading the positions", reading).await
    }

    /// Returns `true` if a message has ever had an id under this consumer.
    pub(super) async fn has_run(&self, consumer: &str) -> sqlx::Result<bool> {
        let Some(row) = self.consumers.iter().find(|it| it.name == consumer) else {
            return Ok(false);
        };
        let reading = read(
            &self.cx.pool,
            self.cx.session_config.statements(),
            |conn, statements| {
                Box::pin(async move {
                    ConsumerRows::<Db>::new(conn, *statements)
                        .has_ids(row)
                        .await
                })
            },
        );
        Ok(row.watermark.is_some()
            || with_timeout(STATEMENT_LIMIT, "looking for claims", reading).await?)
    }

    /// Returns `true` if the tables lack one of these messages, which were acknowledged after the time `since`. Returns
    /// `None` if none of them needs a record.
    pub(super) async fn lacks_any(
        &self,
        messages: &[Envelope],
        since: SystemTime,
    ) -> sqlx::Result<Option<bool>> {
        let mut found = 0;
        for message in messages.iter().rev() {
            if let Some(keys) = self.possible_keys(message, since).await {
                if !self.knows_any(&keys, Some(since)).await? {
                    return Ok(Some(true));
                }
                found += 1;
            }
            if found == MAX_LOOKUPS {
                break;
            }
        }
        Ok((found > 0).then_some(false))
    }

    /// Returns `true` if there are messages, unless those that the consumer takes show that it has had them all.
    pub(super) async fn would_run(
        &self,
        consumer: &str,
        messages: &[Envelope],
    ) -> sqlx::Result<bool> {
        let mut is_known = messages.is_empty();
        for message in messages {
            let (Some(builds), Some(received)) =
                (&self.route.builds, self.formatted(message).await)
            else {
                continue;
            };
            let mut keys = keys_in(&builds.own, &received).unwrap_or_default();
            keys.retain(|(name, _)| name == consumer);
            if !keys.is_empty() {
                is_known = self.knows_any(&keys, None).await?;
                if !is_known {
                    break;
                }
            }
        }
        Ok(!is_known)
    }

    async fn formatted(&self, message: &Envelope) -> Option<Received> {
        let mut received = Received::new(message.clone());
        self.route
            .format
            .apply(self.cx, &mut received)
            .await
            .ok()
            .and(Some(received))
    }

    /// Returns the keys under which any build may have recorded a message, or `None` if it need not have a record.
    async fn possible_keys(
        &self,
        message: &Envelope,
        since: SystemTime,
    ) -> Option<Vec<(String, Identity)>> {
        let (builds, received) = (self.route.builds.as_ref()?, self.formatted(message).await?);
        let mut readers = Vec::from_iter(
            builds
                .readers_of(builds.queue_of(message)?, &self.builds)
                .map(|it| it.1),
        );
        // The group may be new.
        if readers.is_empty() {
            readers.push(&builds.own);
        }
        let (mut keys, mut is_taken_by_all, mut is_kept) = (Vec::new(), true, false);
        for build in readers {
            let own = keys_in(build, &builds.view(build, &received)?)?;
            is_taken_by_all &= !own.is_empty();
            is_kept |= !own.is_empty()
                && since
                    .duration_since(build.since)
                    .is_ok_and(|it| it > NOTICED_AFTER);
            keys.extend(own);
        }
        let may_be_purged = |row: &ConsumerRow| {
            keys.iter().any(|(name, _)| *name == row.name)
                && row
                    .watermark
                    .is_some_and(|it| it.checked_add(MAX_ACK_DELAY) > Some(since))
        };
        ((is_taken_by_all || is_kept) && !self.consumers.iter().any(may_be_purged)).then_some(keys)
    }

    /// With a time, a message that has no id counts too, because it may be this one.
    async fn knows_any(
        &self,
        keys: &[(String, Identity)],
        since: Option<SystemTime>,
    ) -> sqlx::Result<bool> {
        let reading = read(
            &self.cx.pool,
            self.cx.session_config.statements(),
            |conn, statements| {
                Box::pin(async move {
                    let mut rows = StatisticsRows::<Db>::new(conn, *statements);
                    for (consumer, identity) in keys {
                        let key = ClaimKey {
                            consumer,
                            message_id: identity.id.stored(),
                            created_at: identity.created_at,
                        };
                        // Such a row gets its id before it is deleted, so it comes first.
                        if let Some(since) = since
                            && rows.has_unidentified(consumer, since).await?
                        {
                            return Ok(true);
                        }
                        if rows.knows(key).await? {
                            return Ok(true);
                        }
                    }
                    Ok(false)
                })
            },
        );
        with_timeout(STATEMENT_LIMIT, "looking for a message", reading).await
    }
}

/// Returns a message's consumers in a build, each with its id, or `None` if one of them cannot identify it.
fn keys_in(build: &BuildRecord, received: &Received) -> Option<Vec<(String, Identity)>> {
    let envelope = received.envelope();
    let message_type = envelope.type_name();
    let takers = build.takers(message_type.as_deref());
    takers
        .map(|it| Some((it.consumer.clone(), identify(it, envelope)?)))
        .collect()
}
