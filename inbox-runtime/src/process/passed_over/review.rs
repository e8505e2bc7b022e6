//! The task that looks at what is kept: it tells people, deletes what is needless, and finds what was missed.
//!
//! Each look begins from the tables, so it may be dropped or fail at any point. The next does what is left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{InboxDatabase, Passed, Report, ReportRows};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::missed::{begin, give_up};
use crate::model::{
    Context, LONGEST_RETENTION, Registered, Retry, Route, Subscriber, Subscription, is_nearly,
    list, place,
};
use crate::observe::{Doubt, Event};
use crate::process::worker::{Worker, statement};
use crate::wait::Permit;

const LOOKING: &str = "looking at what was passed over";

/// Looks get rarer up to this, while there is no news. They go on, for what an old version keeps during a deploy.
const LONGEST_PAUSE: Duration = Duration::from_mins(1);

/// After so many rows the connection goes back to the pool.
const PAGE: u32 = 200;

/// How many types a sentence names.
const NAMED: usize = 5;

/// The subscriptions of one consumer that have processed a message. If it is lost, they are new again.
#[derive(Default, Serialize, Deserialize)]
struct Proven(BTreeSet<Subscription>);

impl Report for Proven {
    const KIND: &'static str = "subscriptions";
}

pub(crate) struct Review<Db: InboxDatabase> {
    cx: Arc<Context<Db>>,
    routes: Vec<Route<Db>>,
    news: Arc<Notify>,
    /// The consumers of which the log has told, and whether they were at their limit.
    told: BTreeSet<(&'static str, bool)>,
}

impl<Db: InboxDatabase> Review<Db> {
    pub(crate) const fn new(
        cx: Arc<Context<Db>>,
        routes: Vec<Route<Db>>,
        news: Arc<Notify>,
    ) -> Self {
        Self {
            cx,
            routes,
            news,
            told: BTreeSet::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        let cx = Arc::clone(&self.cx);
        let (worker, shortest) = (
            &mut Worker::new(&cx, cx.concurrency.get()),
            cx.settings.poll_interval,
        );
        cx.unless_stopped(async {
            let mut pause = Duration::ZERO;
            loop {
                // What went wrong is in the log.
                let _ = self.look(worker).await;
                worker.rest().await;
                tokio::time::sleep(shortest).await;
                pause = match tokio::time::timeout(pause, self.news.notified()).await {
                    // News comes before its rows are written.
                    Ok(()) => Duration::ZERO,
                    Err(_) => (pause * 2 + shortest).min(LONGEST_PAUSE),
                };
            }
        })
        .await;
    }

    async fn look(&mut self, worker: &mut Worker<'_, Db>) -> Result<(), Retry> {
        let (cx, turn) = (worker.cx, turn(worker).await?);
        let mut session = begin(worker).await?;
        let mut reports = ReportRows::<Db>::new(session.tx(), cx.layout.statements());
        let proven = statement(LOOKING, share(&mut reports, &cx.subscribers)).await?;
        let counts = statement(LOOKING, session.passed_over().counts()).await?;
        let mut doubts = Vec::new();
        for (subscriber, proven) in cx.subscribers.iter().zip(&proven) {
            let Subscriber {
                consumer, version, ..
            } = &**subscriber;
            let is_own = |(passed, _): &&(Passed, _)| {
                passed.consumer == *consumer && passed.version == *version
            };
            let kept = Vec::from_iter(counts.iter().filter(is_own));
            let count = kept.iter().map(|(_, count)| count).sum();
            subscriber.note_kept(count);
            if count == 0 {
                continue;
            }
            if subscriber.new_subscriptions().next().is_none() {
                statement(LOOKING, session.passed_over().remove_all(consumer, version)).await?;
                continue;
            }
            let doubt = doubt(subscriber, proven, &kept, count);
            if self.told.insert((consumer, count >= subscriber.most)) {
                doubt.log();
            }
            doubts.push(doubt);
        }
        worker.commit(session).await?;
        drop(turn);
        cx.monitor.show_doubts(doubts);
        let missed = counts
            .iter()
            .filter(|(passed, _)| self.taker(passed).is_some());
        for consumer in BTreeSet::from_iter(missed.map(|(passed, _)| &passed.consumer)) {
            self.give_up_missed(worker, consumer).await?;
        }
        Ok(())
    }

    /// Goes through the rows of a consumer in their order, which a replay keeps.
    async fn give_up_missed(
        &self,
        worker: &mut Worker<'_, Db>,
        consumer: &str,
    ) -> Result<(), Retry> {
        let (mut after, mut missed) = (0, 0_u64);
        loop {
            let turn_to_list = turn(worker).await?;
            let mut session = begin(worker).await?;
            let page =
                statement(LOOKING, session.passed_over().list(consumer, after, PAGE)).await?;
            worker.roll_back(session).await;
            drop(turn_to_list);
            let Some((last, _)) = page.last() else { break };
            after = *last;
            for (row, passed) in &page {
                let Some((route, handler)) = self.taker(passed) else {
                    continue;
                };
                let _turn = worker.cx.turn_to_write().await;
                if give_up(worker, route, &handler.spec, *row).await? {
                    handler.counters.count(Event::DeadLetter);
                    missed += 1;
                }
            }
        }
        if missed > 0 {
            tracing::error!(
                consumer,
                missed,
                "messages that an earlier version passed over are dead letters now; if the consumer should have had them: \
                 `inbox dead-letters replay --all --consumer {consumer} --reason missed`"
            );
        }
        Ok(())
    }

    /// The handler that takes by now what its consumer has passed over.
    fn taker(&self, passed: &Passed) -> Option<(&Route<Db>, Arc<Registered<Db>>)> {
        let route = self
            .routes
            .iter()
            .find(|route| route.source == passed.source)?;
        let mut takers = route.takers(passed.message_type.as_deref());
        let handler = takers.find(|handler| handler.spec.consumer == passed.consumer)?;
        Some((route, Arc::clone(handler)))
    }
}

/// Gives the worker a session, and then waits for its turn: a handler must not wait while we wait for the pool.
async fn turn<Db: InboxDatabase>(worker: &mut Worker<'_, Db>) -> Result<Option<Permit>, Retry> {
    worker.rest().await;
    let session = worker.cx.open_session().await;
    // Of an outage others tell.
    worker.keep(session.or(Err(Retry::Infrastructure(None)))?);
    Ok(worker.cx.turn_to_write().await)
}

/// Exchanges with other processes what is proven, for each subscriber. What they overwrite, the next look adds again.
async fn share<Db: InboxDatabase>(
    reports: &mut ReportRows<'_, Db>,
    subscribers: &[Arc<Subscriber>],
) -> sqlx::Result<Vec<Proven>> {
    let filed = reports.all::<Proven>(u32::MAX).await?.into_iter();
    let mut filed = BTreeMap::from_iter(filed.map(|filed| (filed.name, filed.report)));
    let mut all = Vec::new();
    for subscriber in subscribers {
        let before = filed.remove(subscriber.consumer).unwrap_or_default();
        let proven = Proven(subscriber.share(&before.0));
        if proven.0 != before.0 {
            reports
                .put(subscriber.consumer, &proven, LONGEST_RETENTION)
                .await?;
        }
        all.push(proven);
    }
    Ok(all)
}

/// What people are told of a consumer that has kept messages.
fn doubt(subscriber: &Subscriber, proven: &Proven, kept: &[&(Passed, u64)], count: u64) -> Doubt {
    let sign_of_a_mistake = |(passed, _): &&(Passed, _)| {
        let (source, name) = (&passed.source, passed.message_type.as_deref());
        let new = subscriber.new_subscriptions();
        let mut own = new.filter_map(|(new, _)| new.message_type.as_deref());
        if proven.0.iter().any(|old| old.takes(source, name)) {
            Some(format!(
                "it used to take {} from `{source}`",
                list(name.into_iter())
            ))
        } else {
            let name = name?;
            let own = own.find(|own| *own != name && is_nearly(own, name))?;
            Some(format!("`{own}` looks like a typo of `{name}`"))
        }
    };
    let sign = kept.iter().find_map(sign_of_a_mistake);
    let new = subscriber.new_subscriptions();
    let new = Vec::from_iter(
        new.map(|(new, handler)| format!("{} has processed no {new}", place(handler))),
    );
    let kinds = kept.iter().take(NAMED).map(|(passed, _)| {
        format!(
            "`{}` from `{}`",
            passed.message_type.as_deref().unwrap_or("(no type)"),
            passed.source
        )
    });
    Doubt {
        text: format!(
            "{} yet, so what the consumer `{}` passes over is kept: {count}{} ({}). {}: correct its `on` or `from`, and what it \
             has missed becomes dead letters to replay",
            new.join(", and "),
            subscriber.consumer,
            if count >= subscriber.most {
                ", which is the limit of `keep_passed_over`"
            } else {
                " so far"
            },
            Vec::from_iter(kinds).join(", "),
            sign.as_ref().map_or(
                "If its messages are only rare, all is well. Else".to_owned(),
                |sign| format!("That is likely a mistake, for {sign}")
            ),
        ),
        is_likely: sign.is_some(),
    }
}
