//! Drops a session's operations at each poll, while the runtime keeps running and the pool can reuse the connection.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use inbox_guarantees::tap::{From, Listener, Tap};
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase, bill, on_each_database_tiered, order};
use inbox_runtime::__internal::Isolation;
use inbox_runtime::admin::DeadLetterReason;
use inbox_runtime::testing::storage::{
    Begin, Claim, ClaimKey, ClaimOutcome, Claims, CommitOutcome, CommitRequest, DeadLetter,
    ExistingEntry, FailureText, Session, SessionConfig, StoredId, inspect,
};
use inbox_runtime::{Envelope, MessageId};
use sqlx::{Pool, Sqlite};

use crate::assertions::{assert_consistent, assert_each_once};
use crate::inboxes::Wired;

/// Polls `future` at most `polls` times. Then drops it, either immediately (`at_once`) or when it is next woken.
pub(crate) async fn polled<F: Future>(polls: usize, at_once: bool, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut left = polls;
    poll_fn(|context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if left == 0 && at_once => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// What a worker does with its session for one or several messages.
#[derive(Debug, Clone, Copy)]
enum Work {
    /// Claim, handler, commit.
    One,
    /// Two messages. The second is claimed together with the first one's commit.
    Ahead,
    /// Three messages in one transaction.
    Shared,
    /// A duplicate, and a message that is claimed as the duplicate's transaction ends.
    Duplicate,
    /// A failure that is rolled back and counted, followed by a success.
    Failure,
    /// A dead letter.
    Dead,
}

impl Work {
    const ALL: [Self; 6] = [
        Self::One,
        Self::Ahead,
        Self::Shared,
        Self::Duplicate,
        Self::Failure,
        Self::Dead,
    ];

    /// Returns the number of messages that the work claims.
    const fn messages(self) -> usize {
        match self {
            Self::One | Self::Failure | Self::Dead => 1,
            Self::Ahead | Self::Duplicate => 2,
            Self::Shared => 3,
        }
    }
}

const CONSUMER: &str = "billing";

const fn key(id: &str) -> ClaimKey<'_> {
    ClaimKey::new(CONSUMER, StoredId::from_encoded(id))
}

const fn done<'a>(keys: &'a [ClaimKey<'a>]) -> CommitRequest<'a> {
    CommitRequest {
        keys,
        leases: &[],
        have_failures: false,
        isolation: Isolation::ReadCommitted,
    }
}

/// Provides the pool for sessions.
pub(crate) trait Answering: TestDatabase {
    /// Returns a pool whose responses never arrive before the client waits for them.
    async fn unhurried(sandbox: &Sandbox<Self>) -> (Pool<Self>, Option<Tap>) {
        (sandbox.pool.clone(), None)
    }
}

impl Answering for Sqlite {}

impl<Db: Wired> Answering for Db {
    // On a busy machine, a server can respond before the client continues, so one poll would complete everything.
    async fn unhurried(sandbox: &Sandbox<Self>) -> (Pool<Self>, Option<Tap>) {
        let tap = Tap::to(Self::server(sandbox), || Unhurried).await;
        (Self::through(sandbox, tap.address(), 3), Some(tap))
    }
}

struct Unhurried;

impl Listener for Unhurried {
    fn hear(&mut self, from: From, _bytes: &[u8]) {
        if from == From::Server {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Sessions on one database.
struct Bench<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    pool: Pool<Db>,
    _tap: Option<Tap>,
    session_config: Arc<SessionConfig<Db>>,
    begin: Begin,
}

impl<Db: Answering> Bench<Db> {
    async fn new() -> Self {
        let sandbox = Db::fresh(3).await;
        let claim_timeout = Duration::from_secs(5);
        let session_config = inspect(&sandbox.pool).await.unwrap();
        let begin = Begin {
            isolation: Isolation::ReadCommitted,
            lock_timeout: claim_timeout,
            idle_timeout: Duration::from_secs(60),
        };
        let (pool, tap) = Db::unhurried(&sandbox).await;
        Self {
            sandbox,
            pool,
            _tap: tap,
            session_config: Arc::new(session_config),
            begin,
        }
    }

    async fn session(&self) -> Result<Session<Db>, sqlx::Error> {
        Session::open(&self.pool, Arc::clone(&self.session_config)).await
    }

    fn claims<'a>(&'a self, claims: &'a [Claim<'a>]) -> Claims<'a> {
        Claims {
            begin: &self.begin,
            claims,
            fails_on_lock: false,
        }
    }
}

fn committed(outcome: &CommitOutcome) {
    assert!(matches!(outcome, CommitOutcome::Committed), "{outcome:?}");
}

on_each_database_tiered!(
    async fn book(session: &mut Session<Db>, id: &str) -> Result<(), sqlx::Error> {
        let (id, tx) = (MessageId::new(id).unwrap(), session.tx());
        bill!(
            Db,
            OrderPlaced {
                account: "acc-1".to_owned(),
                amount: 100
            },
            id,
            tx
        );
        Ok(())
    }

    /// Does a worker's job for these messages, from acquiring a connection to releasing it.
    async fn work(bench: &Bench<Db>, work: Work, ids: &[String; 3]) -> Result<(), sqlx::Error> {
        let envelopes = ids.each_ref().map(|id| order(id));
        let claims: Vec<Claim<'_>> = ids
            .iter()
            .zip(&envelopes)
            .map(|(id, envelope)| Claim::new(key(id), envelope))
            .collect();
        let [a, b, c] = ids.each_ref().map(|id| key(id));
        let mut session = bench.session().await?;
        match work {
            Work::One => {
                session.claim(&bench.claims(&claims[..1])).await?;
                book(&mut session, &ids[0]).await?;
                committed(&session.fence_and_commit(&done(&[a]), None).await.0);
            }
            Work::Ahead => {
                session.claim(&bench.claims(&claims[..1])).await?;
                book(&mut session, &ids[0]).await?;
                let next = bench.claims(&claims[1..2]);
                let (outcome, claimed) = session.fence_and_commit(&done(&[a]), Some(&next)).await;
                committed(&outcome);
                claimed.unwrap()?;
                book(&mut session, &ids[1]).await?;
                committed(&session.fence_and_commit(&done(&[b]), None).await.0);
            }
            Work::Shared => {
                session.claim(&bench.claims(&claims)).await?;
                for id in ids {
                    book(&mut session, id).await?;
                }
                committed(&session.fence_and_commit(&done(&[a, b, c]), None).await.0);
            }
            Work::Duplicate => {
                let claimed = session.claim(&bench.claims(&claims[..1])).await?;
                assert_eq!(claimed, [ClaimOutcome::Duplicate]);
                let next = bench.claims(&claims[1..2]);
                let (_, claimed) = session.skip(&[a], Some(&next)).await?;
                claimed.unwrap()?;
                book(&mut session, &ids[1]).await?;
                committed(&session.fence_and_commit(&done(&[b]), None).await.0);
            }
            Work::Failure => {
                session.claim(&bench.claims(&claims[..1])).await?;
                book(&mut session, &ids[0]).await?;
                session.roll_back().await?;
                session.find_claim(a, None).await?;
                session.begin(&bench.begin).await?;
                session
                    .record_failure(a, &FailureText::new("it fails"), false)
                    .await?;
                session.commit().await?;
                session.claim(&bench.claims(&claims[..1])).await?;
                book(&mut session, &ids[0]).await?;
                committed(
                    &session
                        .fence_and_commit(
                            &CommitRequest {
                                have_failures: true,
                                ..done(&[a])
                            },
                            None,
                        )
                        .await
                        .0,
                );
            }
            Work::Dead => dead(bench, &mut session, &claims[..1], &envelopes[0]).await?,
        }
        session.release().await;
        Ok(())
    }

    /// Claims the message, dead-letters it, and withdraws the claim.
    async fn dead(
        bench: &Bench<Db>,
        session: &mut Session<Db>,
        claims: &[Claim<'_>],
        envelope: &Envelope,
    ) -> Result<(), sqlx::Error> {
        let key = claims[0].key();
        let text = FailureText::new("it fails");
        session.claim(&bench.claims(claims)).await?;
        let attempts = session.record_failure(key, &text, false).await?;
        let mut letter = DeadLetter::new("orders", envelope, DeadLetterReason::Rejected, &text);
        letter.consumer = Some(CONSUMER);
        letter.id = Some(key.message_id);
        letter.attempts = attempts;
        session
            .store_dead_letter(&letter, ExistingEntry::Reopen)
            .await?;
        session.withdraw_claim(key).await?;
        session.commit().await
    }

    /// Processes a redelivery of the message.
    async fn again(bench: &Bench<Db>, id: &str) -> Result<(), sqlx::Error> {
        let envelope = order(id);
        let claims = [Claim::new(key(id), &envelope)];
        let mut session = bench.session().await?;
        if id.starts_with("dead") {
            dead(bench, &mut session, &claims, &envelope).await?;
        } else {
            match session.claim(&bench.claims(&claims)).await?.as_slice() {
                [ClaimOutcome::Won { .. }] => {
                    book(&mut session, id).await?;
                    let keys = [key(id)];
                    let done = CommitRequest {
                        have_failures: true,
                        ..done(&keys)
                    };
                    committed(&session.fence_and_commit(&done, None).await.0);
                }
                _ => drop(session.skip(&[key(id)], None).await?),
            }
        }
        session.release().await;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_session_dropped_at_any_poll_leaves_nothing_open_and_nothing_half_done() {
        let bench = Bench::<Db>::new().await;
        let mut drops = 0;
        for which in Work::ALL {
            for polls in 1.. {
                let mut is_done = false;
                for at_once in [true, false] {
                    let prefix = if matches!(which, Work::Dead) {
                        "dead"
                    } else {
                        "m"
                    };
                    let ids = ["a", "b", "c"]
                        .map(|letter| format!("{prefix}-{which:?}-{polls}-{at_once}-{letter}"));
                    if matches!(which, Work::Duplicate) {
                        again(&bench, &ids[0]).await.unwrap();
                    }
                    // The runtime keeps running, so the pool can take the connection back.
                    is_done = match polled(polls, at_once, work(&bench, which, &ids)).await {
                        Some(worked) => worked.map(|()| true).unwrap(),
                        None => false,
                    };
                    drops += usize::from(!is_done);
                    Db::assert_clean(&bench.pool).await;
                    assert_consistent(&bench.sandbox).await;
                    let ids = &ids[..which.messages()];
                    for id in ids {
                        again(&bench, id).await.unwrap();
                    }
                    assert_each_once(&bench.sandbox, ids).await;
                }
                // If the server responds within a poll, the work finishes early by chance.
                if is_done && polls >= 10 {
                    break;
                }
            }
        }
        assert_consistent(&bench.sandbox).await;
        assert!(drops > 40, "only {drops} drop points");
    }
);
