//! The task that looks at what is kept: it deletes what is needless, finds what was missed, and tells people of the rest.
//!
//! Each look begins from the tables, so it may be dropped or fail at any point. The next does what is left.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_core::{InboxDatabase, Passed, PassedOverRows, ReportRows};
use tokio::sync::Notify;

use super::missed::make_dead_letter;
use crate::admin::Access;
use crate::maintenance::history;
use crate::model::{
    Context, Registered, Retry, Route, Subscribed, Subscriber, Subscription, Taker, place,
};
use crate::observe::Event;
use crate::process::worker::{Worker, statement};

const LOOKING: &str = "looking at what was passed over";

/// While there is no news, looks get rarer. They go on, for what another version keeps during a deploy.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_mins(1);

/// After so many rows the connection goes back to the pool, and SQLite to the worker.
const PAGE: u32 = 100;

/// After so many dead letters the log says that more are coming.
const PROGRESS: u64 = 5000;

/// What becomes of a row.
enum Fate<'r, Db: InboxDatabase> {
    Stays,
    Needless,
    Missed(&'r Route<Db>, Arc<Registered<Db>>),
}

pub(crate) struct Review<Db: InboxDatabase> {
    cx: Arc<Context<Db>>,
    routes: Vec<Route<Db>>,
    news: Arc<Notify>,
}

impl<Db: InboxDatabase> Review<Db> {
    pub(crate) const fn new(
        cx: Arc<Context<Db>>,
        routes: Vec<Route<Db>>,
        news: Arc<Notify>,
    ) -> Self {
        Self { cx, routes, news }
    }

    pub(crate) async fn run(self) {
        let (cx, mut pause) = (&*self.cx, Duration::ZERO);
        let shortest = cx.settings.poll_interval.min(SHORTEST_PAUSE);
        cx.unless_stopped(async {
            loop {
                // It has logged what failed, and the next look tries again.
                let _ = Box::pin(self.look()).await;
                tokio::time::sleep(shortest).await;
                pause = match tokio::time::timeout(pause, self.news.notified()).await {
                    // News comes before its rows are written, so another look follows soon.
                    Ok(()) => Duration::ZERO,
                    Err(_) => (pause * 2 + shortest).min(LONGEST_PAUSE),
                };
            }
        })
        .await;
    }

    async fn look(&self) -> Result<(), Retry> {
        let (proven, counts) = statement(LOOKING, Box::pin(self.read())).await?;
        let mut doubts = Vec::new();
        for subscriber in &self.cx.subscribers {
            subscriber.note_proven(&proven);
            doubts.extend(doubts_of(subscriber, &counts));
        }
        self.cx.monitor.show_doubts(doubts);
        for subscriber in &self.cx.subscribers {
            let mut own = counts
                .iter()
                .filter(|(passed, _)| passed.consumer == subscriber.consumer);
            if own.any(|(passed, _)| !matches!(self.fate(subscriber, passed), Fate::Stays)) {
                Box::pin(self.sort_out(subscriber)).await?;
            }
        }
        Ok(())
    }

    async fn read(&self) -> sqlx::Result<(Vec<Taker>, Vec<(Passed, u64)>)> {
        let access = Access::of(&self.cx);
        let (mut conn, statements) = (access.connection().await?, access.statements());
        let proven = history::proven(&mut ReportRows::<Db>::new(conn.get(), statements)).await?;
        let counts = PassedOverRows::<Db>::new(conn.get(), statements)
            .counts()
            .await?;
        conn.finish().await?;
        Ok((proven, counts))
    }

    fn fate(&self, subscriber: &Subscriber, passed: &Passed) -> Fate<'_, Db> {
        let kept_for = Subscription::behind(passed);
        if kept_for
            .iter()
            .all(|subscription| subscriber.has(subscription))
        {
            let is_awaited = subscriber
                .new_ones()
                .any(|new| kept_for.contains(&new.taker.subscription));
            return if is_awaited {
                Fate::Stays
            } else {
                Fate::Needless
            };
        }
        // A subscription was replaced. Without that, a type that the consumer takes now is a feature that it has gained.
        let route = self
            .routes
            .iter()
            .find(|route| route.source == passed.source);
        let missed = route.and_then(|route| {
            let mut takers = route.takers(passed.message_type.as_deref());
            let handler = takers.find(|handler| handler.spec.consumer == passed.consumer)?;
            Some(Fate::Missed(route, Arc::clone(handler)))
        });
        missed.unwrap_or(Fate::Stays)
    }

    /// Goes through the rows of a consumer in their order, which a replay keeps.
    async fn sort_out(&self, subscriber: &Subscriber) -> Result<(), Retry> {
        let (cx, consumer) = (&*self.cx, subscriber.consumer);
        let worker = &mut Worker::new(cx, cx.concurrency.get());
        let (mut next, mut missed) = (Some(0), 0_u64);
        while let Some(after) = next {
            let (_turn, session) =
                statement(LOOKING, cx.turn_with(Box::pin(cx.open_session()))).await?;
            worker.keep(session);
            let mut session = worker.open_transaction().await?;
            let mut rows = session.passed_over();
            let page = statement(LOOKING, rows.list(consumer, after, PAGE)).await?;
            next = page.last().map(|(row, _)| *row);
            let page = Vec::from_iter(
                page.iter()
                    .map(|(row, passed)| (*row, self.fate(subscriber, passed))),
            );
            let needless = page
                .iter()
                .filter(|(_, fate)| matches!(fate, Fate::Needless));
            let needless = Vec::from_iter(needless.map(|(row, _)| *row));
            statement(LOOKING, rows.remove(&needless)).await?;
            worker.commit(session).await?;
            for (row, fate) in page {
                if let Fate::Missed(route, handler) = fate
                    && Box::pin(make_dead_letter(worker, route, &handler.spec, row)).await?
                {
                    handler.counters.count(Event::DeadLetter);
                    missed += 1;
                    if missed.is_multiple_of(PROGRESS) {
                        tracing::info!(
                            consumer,
                            missed,
                            "still making dead letters of what was passed over"
                        );
                    }
                }
            }
            worker.rest().await;
        }
        if missed > 0 {
            tracing::error!(
                consumer,
                missed,
                "messages that another version passed over are dead letters now; if the consumer should have had them: \
                 `inbox dead-letters replay --all --consumer {consumer} --reason missed`"
            );
        }
        Ok(())
    }
}

/// A sentence for each new subscription that has rows. It also learns how many.
fn doubts_of(subscriber: &Subscriber, counts: &[(Passed, u64)]) -> Vec<String> {
    let mut doubts = Vec::new();
    for new in subscriber.new_ones() {
        let its = counts.iter().filter(|(passed, _)| {
            passed.consumer == subscriber.consumer
                && Subscription::behind(passed).contains(&new.taker.subscription)
        });
        let (kept, counts): (Vec<_>, Vec<u64>) = its.map(|(passed, count)| (passed, count)).unzip();
        let count = counts.iter().sum();
        new.kept.store(count, Ordering::Relaxed);
        doubts.extend((count > 0).then(|| doubt(new, &kept, count >= subscriber.most)));
    }
    doubts
}

fn doubt(new: &Subscribed, kept: &[&Passed], is_full: bool) -> String {
    let kinds = BTreeSet::from_iter(kept.iter().map(|passed| {
        let name = passed.message_type.as_deref().unwrap_or("(no type)");
        format!("`{name}` from `{}`", passed.source)
    }));
    format!(
        "The handler {} has processed no {} yet, while its consumer passes over {}. If its messages are only rare, all is \
         well. Else correct its `on` or `from`: what it has missed is kept, and then becomes dead letters to replay.{}",
        place(&new.handler),
        new.taker.subscription,
        Vec::from_iter(kinds.into_iter().take(3)).join(", "),
        if is_full {
            " No more are kept from now on (`keep_passed_over`)."
        } else {
            ""
        },
    )
}
