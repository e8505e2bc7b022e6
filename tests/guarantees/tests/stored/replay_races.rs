//! A copy that arrives during a replay never takes the place of its original.
//!
//! The copy's payload differs, so it is kept. If it became a `blocked` dead letter after the replay had checked for
//! those, it would block the original in turn, and both would look like retries that can be discarded.

use inbox_guarantees::{BuilderExt as _, Running, TestDatabase, eventually, on_each_database};
use inbox_runtime::__internal::{HandlerSpec, Isolation};
use inbox_runtime::admin::{AdminError, Filter};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, HandlerError, Place, SourceConfig};

use crate::fleet::{Fleet, Gate, INLINE, ORDERED, STORED, several_polls};

/// The ways in which a copy meets a dead letter.
#[derive(Debug, Clone, Copy)]
enum Route {
    Broker(&'static HandlerSpec),
    Local { has_key: bool },
}

fn routes<Db: TestDatabase>() -> impl Iterator<Item = (&'static str, Route)> {
    let snapshot = const { &INLINE.isolation(Isolation::RepeatableRead) };
    let all = [
        ("stored", Route::Broker(&STORED)),
        ("ordered", Route::Broker(&ORDERED)),
        ("inline", Route::Broker(&INLINE)),
        ("local", Route::Local { has_key: false }),
        ("local with a key", Route::Local { has_key: true }),
    ];
    let has_snapshots = <Db as sqlx::Database>::NAME != "SQLite";
    all.into_iter()
        .chain(has_snapshots.then_some(("repeatable read", Route::Broker(snapshot))))
}

/// Its dead letters block their keys, so a replay needs no force.
const ORDERED_BY_KEY: HandlerSpec = STORED.order_by(const { &Place::KeyProperty });

impl<Db: TestDatabase> Fleet<Db> {
    /// Starts an inbox, and has it reject the original of each id.
    async fn reject_originals(&self, route: Route, ids: &[String]) -> Running {
        let inbox = match route {
            Route::Broker(spec) => self.inbox(*spec),
            Route::Local { has_key } => self
                .builder(if has_key { ORDERED_BY_KEY } else { STORED })
                .source("billing", SourceConfig::local()),
        };
        self.clerk.fail(|_| Some(HandlerError::reject("a bug")));
        let running = inbox.start().await;
        for id in ids {
            self.send(route, id, 1).await;
        }
        self.until_settled().await;
        self.clerk.repair();
        running
    }

    async fn send(&self, route: Route, id: &str, sent_at: u8) {
        let payload = format!(r#"{{"customer":"{id}","sent_at":{sent_at}}}"#);
        let Route::Local { has_key } = route else {
            // The claim of a first delivery is repeated once it finds a dead letter, which would hide an old snapshot.
            let message = Envelope::new(payload).id(id);
            return self.sandbox.broker.publish_redelivered("orders", message);
        };
        let mut tx = self.sandbox.pool.begin().await.unwrap();
        let message = tx.publish_bytes("billing", payload).local().id(id);
        let message = if has_key { message.key(id) } else { message };
        message.await.unwrap();
        tx.commit().await.unwrap();
    }

    async fn until_settled(&self) {
        self.sandbox.until_acked().await;
        self.sandbox.until_count(0, "inbox_outbox").await;
        self.until_rows(0, "status IN ('pending', 'processing', 'waiting')")
            .await;
    }

    async fn replay_originals(&self) {
        let letters = self.sandbox.admin().await.dead_letters();
        let rejected = Filter::new()
            .consumer("billing")
            .reason("rejected".parse().unwrap());
        // The copy may come first, and the replay then leaves both dead letters to the operator.
        for (_, error) in letters.replay_all(&rejected, drop).await.unwrap().errors {
            assert!(matches!(error, AdminError::Conflict { .. }), "{error}");
        }
    }

    /// Returns `true` if each original has run once, or still has its own reason.
    async fn has_kept(&self, ids: &[String]) -> bool {
        self.until_settled().await;
        let rejected = "SELECT message_id FROM inbox_dead_letters WHERE status = 'open' AND reason = 'rejected'";
        let mut kept = self.sandbox.texts(rejected).await;
        kept.extend(self.booked("billing").await);
        kept.sort();
        kept == ids
    }
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replay_after_the_first_look_makes_the_copy_a_collision() {
        let fleet = Fleet::<Db>::new().await;
        let (route, ids) = (Route::Broker(&STORED), ["a-1".to_owned()]);
        fleet.reject_originals(route, &ids).await.stop().await;

        // The first gate puts two messages into one batch. The second stops between their commit and the dead letter.
        let gates = [Gate::default(), Gate::default()];
        let [first, second] = gates.each_ref().map(|it| it.at(FailPoint::AfterStore));
        let inbox = fleet.inbox(STORED).on_fail_point(move |point, id| {
            let gate = if id == "b-1" { &first } else { &second };
            gate(point, id);
        });
        let (running, [first, second]) = (inbox.start().await, gates);
        fleet.publish(&["b-1"]);
        first.until_reached().await;
        fleet.publish(&["c-1"]);
        fleet.send(route, "a-1", 2).await;
        eventually("all three are delivered", || async {
            fleet.sandbox.broker.queue_state("orders").ready == 0
        })
        .await;
        several_polls().await;
        drop(first);
        second.until_reached().await;
        fleet.replay_originals().await;
        drop(second);

        fleet.until_settled().await;
        running.stop().await;
        assert_eq!(
            fleet.sandbox.dead_letters().await,
            ["rejected", "collision"]
        );
        fleet.expect(&["a-1", "b-1", "c-1"]).await;
    }

    /// Sends the copy while the replay waits for the rows that `lock` updates. SQLite only starts both together.
    pub(super) async fn race_a_waiting_replay(lock: &'static str) {
        let mut replaced = Vec::new();
        for (name, route) in routes::<Db>() {
            let (fleet, ids) = (Fleet::<Db>::on(Db::fresh(6).await), ["a-1".to_owned()]);
            let running = fleet.reject_originals(route, &ids).await;
            let mut obstacle = fleet.sandbox.pool.begin().await.unwrap();
            sqlx::query(lock).execute(&mut *obstacle).await.unwrap();
            let copy = async {
                Db::until_one_waits(&fleet.sandbox.pool).await;
                let release = async {
                    several_polls().await;
                    obstacle.rollback().await.unwrap();
                };
                tokio::join!(fleet.send(route, "a-1", 2), release);
            };
            tokio::join!(fleet.replay_originals(), copy);
            replaced.extend((!fleet.has_kept(&ids).await).then_some(name));
            running.stop().await;
        }
        assert_eq!(replaced, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_looks_again_after_a_replay_that_has_only_claimed() {
        race_a_waiting_replay("UPDATE inbox_dead_letters SET replays = replays").await;
    }

    mod slow {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        async fn retries_in_reverse_order_replace_no_original() {
            let ids = Vec::from_iter((10..40).map(|number| format!("a-{number}")));
            let mut replaced = Vec::new();
            for (name, route) in routes::<Db>() {
                let fleet = Fleet::<Db>::on(Db::fresh(6).await);
                let running = fleet.reject_originals(route, &ids).await;
                let retries = async {
                    for id in ids.iter().rev() {
                        fleet.send(route, id, 2).await;
                        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                    }
                };
                tokio::join!(fleet.replay_originals(), retries);
                replaced.extend((!fleet.has_kept(&ids).await).then_some(name));
                running.stop().await;
            }
            assert_eq!(replaced, [""; 0]);
        }
    }
);

/// Stops a replay after it has decided. SQLite has one lock for all tables, so a replay cannot be stopped there.
const LOCK_ATTEMPTS: &str = "UPDATE inbox_attempts SET attempts = attempts";

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_looks_again_after_a_replay_that_has_decided_on_postgres() {
    postgres::race_a_waiting_replay(LOCK_ATTEMPTS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_looks_again_after_a_replay_that_has_decided_on_mysql() {
    mysql::race_a_waiting_replay(LOCK_ATTEMPTS).await;
}
