//! The check that messages lead to the same state in every order.

use std::fmt::{self, Debug};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use inbox_core::Envelope;
use itertools::Itertools as _;

use super::inbox::TestInbox;
use super::message::TestOutcome;
use super::process::{or_panic, report};
use crate::db::InboxDatabase;
use crate::direct::ProcessRequest;

/// Five messages have 120 orders, and six would have 720.
const MAX_MESSAGES: usize = 5;

/// How many times a waiting message runs again. Four suffice if each of five messages needs the next one.
const MAX_RETRIES: usize = 10;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

impl<Db: InboxDatabase> TestInbox<'_, Db> {
    /// Delivers two to five messages in every order, checks that all orders end in the same state, and returns it.
    ///
    /// Each order is one run, with its own number `n`. See [Messages out of order](crate::guide::ordering).
    ///
    /// - `messages(n)` builds the same events for every run, but with new ids and about a new entity. To name
    ///   the source of each, return `ProcessRequest::new(message).source(name)` instead of the plain messages.
    /// - `state(n)` reads that entity. Leave out what differs between runs, such as ids and times. It is also called
    ///   before the entity exists, when it may return [`RowNotFound`](sqlx::Error::RowNotFound).
    ///
    /// The messages run one at a time. One that fails or is postponed runs again after the others, without its delay,
    /// up to ten times. So do messages that were already waiting in this inbox. A dead-lettered message stays so, which
    /// passes if the state is the same. Ordering keys apply as in production: they keep the order of delivery.
    ///
    /// A long check prints its progress to standard error every ten seconds.
    ///
    /// # Panics
    ///
    /// Panics if two orders end in different states, or if a message is still waiting after its retries. Also panics if
    /// the check would prove nothing: an id or an entity is reused, a message is processed in no order, the state never
    /// changes, or there are not two to five messages.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::{TestInbox, message};
    /// # #[cfg(feature = "postgres")]
    /// # async fn example(inbox: TestInbox<'_, sqlx::Postgres>, pool: sqlx::PgPool) {
    /// let events = |n| ["Created", "Canceled"].map(|event| message(format!("{event}-{n}"), &n).message_type(event));
    /// let status = async |n| {
    ///     sqlx::query_scalar("SELECT status FROM subscriptions WHERE id = $1").bind(n).fetch_one(&pool).await
    /// };
    /// let status: String = inbox.check_every_order(events, status).await;
    /// assert_eq!(status, "canceled");
    /// # }
    /// ```
    pub async fn check_every_order<Messages, State>(
        &self,
        mut messages: impl FnMut(i64) -> Messages,
        mut state: impl AsyncFnMut(i64) -> sqlx::Result<State>,
    ) -> State
    where
        Messages: IntoIterator<Item: Into<ProcessRequest>>,
        State: PartialEq + Debug,
    {
        let mut next_run = || {
            let n = self.setup.numbered.fetch_add(1, Relaxed) + 1;
            (n, Vec::from_iter(messages(n).into_iter().map(Into::into)))
        };
        let (n, listed) = next_run();
        let count = listed.len();
        assert!(
            (2..=MAX_MESSAGES).contains(&count),
            "the check needs 2 to {MAX_MESSAGES} messages, but got {count}\n\
             help: pass the events that change the same data, and split a longer history into several checks"
        );
        let fresh = read(&mut state, n).await;
        let first = self.run(n, listed, 0..count, &fresh, &mut state).await;
        let mut has_effect = first.has_effect;
        let mut unprocessed =
            Vec::from_iter(first.deliveries.iter().filter(|it| !it.is_processed()));

        let (orders, mut reported_at) = ((1..=count).product::<usize>(), Instant::now());
        for (done, order) in (0..count).permutations(count).enumerate().skip(1) {
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                report(&format!("checked {done} of {orders} orders"));
                reported_at = Instant::now();
            }
            let (n, listed) = next_run();
            assert!(
                listed.len() == count,
                "run {n} has {} messages, but the first run had {count}\nhelp: build the same events for every run",
                listed.len()
            );
            let before = read(&mut state, n).await;
            assert!(
                before == fresh,
                "run {n} starts with {before}, but the first run started with {fresh}\n\
                 help: derive the entity's key from the argument of both closures, and leave it out of the state"
            );
            let run = self.run(n, listed, order, &fresh, &mut state).await;
            assert!(
                run.ended == first.ended,
                "the state depends on the order of the messages\n\n{first}\n{run}\n\
                 help: store each event's version, and ignore an event that is older than the stored one; see \
                 \"Messages out of order\" in the guide"
            );
            has_effect |= run.has_effect;
            unprocessed.retain(|delivery| !run.has_processed(delivery.position));
        }

        assert!(
            unprocessed.is_empty(),
            "these messages were not processed in any order:\n{}\n\
             help: make sure that a handler accepts them, for example with `deliver`",
            unprocessed.iter().join("\n")
        );
        match first.ended {
            Found(Some(state)) if has_effect => state,
            Found(None) if has_effect => panic!(
                "every order ends without a row\nhelp: if that is correct, read the state with `fetch_optional`"
            ),
            _ => panic!(
                "no message changed the state from {fresh}\nhelp: read the entity that the messages of run `n` change"
            ),
        }
    }

    /// Delivers the messages at the positions in `order`, and then retries those that wait.
    async fn run<State: PartialEq + Debug>(
        &self,
        n: i64,
        messages: Vec<ProcessRequest>,
        order: impl IntoIterator<Item = usize>,
        fresh: &Found<State>,
        state: &mut impl AsyncFnMut(i64) -> sqlx::Result<State>,
    ) -> Run<State> {
        let (mut deliveries, mut has_effect) = (Vec::new(), false);
        for position in order {
            deliveries.push(self.deliver_new(position, messages[position].clone()).await);
            // The last state is not enough, because a later message may undo an earlier one.
            has_effect = has_effect || read(state, n).await != *fresh;
        }
        for _ in 0..MAX_RETRIES {
            if !deliveries.iter().any(Delivery::is_waiting) {
                break;
            }
            self.process.retry_each().await;
            for delivery in deliveries.iter_mut().filter(|it| it.is_waiting()) {
                delivery.outcome = self
                    .source(&delivery.source)
                    .outcome(&delivery.message)
                    .await;
            }
        }
        let ended = read(state, n).await;
        let run = Run {
            n,
            deliveries,
            has_effect: has_effect || ended != *fresh,
            ended,
        };
        assert!(
            !run.deliveries.iter().any(Delivery::is_waiting),
            "a message is still waiting after {MAX_RETRIES} retries\n\n{run}\n\
             help: return `Ok` for an event that is obsolete, and `HandlerError::too_early` for one that needs a later \
             message with its ordering key, because any other wait also holds up those"
        );
        run
    }

    async fn deliver_new(&self, position: usize, request: ProcessRequest) -> Delivery {
        let (process, message) = (&self.process, request.envelope);
        let source = request.source.as_ref().or(self.source.as_ref());
        let route = process.route(source.map(String::as_str), &message).await;
        process.assert_new(route, &message).await;
        process.forget_rate_limits().await;
        process
            .broker
            .publish(&route.source, process.read(route, &message));
        process.work_without_retries().await;
        let mut delivery = Delivery {
            position,
            source: route.source.clone(),
            outcome: process.outcome(route, &message).await,
            message,
            has_waited: false,
        };
        delivery.has_waited = delivery.is_waiting();
        delivery
    }
}

/// The state of an entity, or `None` if its query found no row.
#[derive(PartialEq)]
struct Found<State>(Option<State>);

async fn read<State>(
    state: &mut impl AsyncFnMut(i64) -> sqlx::Result<State>,
    n: i64,
) -> Found<State> {
    match state(n).await {
        Err(sqlx::Error::RowNotFound) => Found(None),
        result => Found(Some(or_panic(result))),
    }
}

/// One order of the messages, and its result.
struct Run<State> {
    n: i64,
    deliveries: Vec<Delivery>,
    /// Whether the state differed from a new entity's at any time.
    has_effect: bool,
    ended: Found<State>,
}

impl<State> Run<State> {
    fn has_processed(&self, position: usize) -> bool {
        let mut deliveries = self.deliveries.iter();
        deliveries.any(|delivery| delivery.position == position && delivery.is_processed())
    }
}

struct Delivery {
    /// The message's index in the application's list.
    position: usize,
    source: String,
    message: Envelope,
    outcome: TestOutcome,
    has_waited: bool,
}

impl Delivery {
    const fn is_processed(&self) -> bool {
        matches!(self.outcome, TestOutcome::Processed)
    }

    const fn is_waiting(&self) -> bool {
        matches!(self.outcome, TestOutcome::Waiting | TestOutcome::Failed(_))
    }
}

impl<State: Debug> fmt::Display for Found<State> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(state) => write!(f, "{state:?}"),
            None => f.write_str("no row"),
        }
    }
}

impl<State: Debug> fmt::Display for Run<State> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "run {} ends with {}:", self.n, self.ended)?;
        writeln!(f, "{}", self.deliveries.iter().format("\n"))
    }
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  message {}", self.position + 1)?;
        for name in [&self.message.message_type, &self.message.id]
            .into_iter()
            .flatten()
        {
            write!(f, " `{name}`")?;
        }
        write!(f, ": {:?}", self.outcome)?;
        if self.has_waited && !self.is_waiting() {
            f.write_str(", after the others")?;
        }
        Ok(())
    }
}
