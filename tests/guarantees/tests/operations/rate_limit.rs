//! The guide's recipe limits the calls of a step, and spends no permit on a stored result.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use std::{num::NonZeroU32, sync::Arc};

use governor::{DefaultDirectRateLimiter, Quota};
use inbox_guarantees::TestDatabase as _;
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{HandlerError, State, Steps, inbox_handler};
use sqlx::Postgres;

use super::kit::assert_copied;

/// Records the time of each call.
#[derive(Clone, Default)]
struct Sms(Arc<Mutex<Vec<Instant>>>);

impl Sms {
    async fn send(&self, _key: String, _text: &str) -> Result<(), HandlerError> {
        self.0.lock().unwrap().push(Instant::now());
        Ok(())
    }

    fn calls(&self) -> Vec<Instant> {
        self.0.lock().unwrap().clone()
    }
}

type Limiter = Arc<DefaultDirectRateLimiter>;

fn limiter(per_second: NonZeroU32) -> Limiter {
    let quota = Quota::per_second(per_second).allow_burst(NonZeroU32::MIN);
    Arc::new(DefaultDirectRateLimiter::direct(quota))
}

#[inbox_handler(consumer = "sms")]
async fn notify(
    text: String,
    steps: Steps<Postgres>,
    State(sms): State<Sms>,
    State(limiter): State<Limiter>,
) -> Result<(), HandlerError> {
    steps
        .run("send", async |key| {
            limiter.until_ready().await;
            sms.send(key, &text).await
        })
        .await
}

#[test]
fn the_guide_has_this_recipe() {
    let guide = include_str!("../../../../inbox-runtime/docs/guide/external-calls.md");
    assert_copied(guide, "type Limiter", include_str!("rate_limit.rs"));
}

#[tokio::test]
async fn concurrent_steps_keep_to_the_rate() {
    let (sandbox, sms) = (Postgres::fresh(2).await, Sms::default());
    let limiter = limiter(NonZeroU32::new(4).unwrap());
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .register(notify::handler())
            .state(sms.clone())
            .state(Arc::clone(&limiter))
    })
    .await;
    let began = Instant::now();
    let outcomes = inbox
        .deliver_all((0..5).map(|n| message(format!("m-{n}"), "hello")))
        .await;
    assert_eq!(outcomes, vec![TestOutcome::Processed; 5]);
    // Four intervals of 250 ms, less a margin for the limiter's own clock.
    assert!(sms.calls()[4] - began >= Duration::from_millis(990));
}

async fn fail_once(call: HandlerCall<'_, Postgres>) -> Result<Handled<'_, Postgres>, HandlerError> {
    let State(has_failed) = call.extract::<State<Arc<AtomicBool>>>()?;
    if !has_failed.swap(true, SeqCst) {
        return Err("after the step".into());
    }
    call.run().await
}

#[tokio::test]
async fn a_stored_result_needs_no_permit_and_waiting_counts_toward_the_timeout() {
    let (sandbox, sms) = (Postgres::fresh(2).await, Sms::default());
    let one_permit = Arc::new(DefaultDirectRateLimiter::direct(Quota::per_hour(
        NonZeroU32::MIN,
    )));
    let start = |timeout| {
        let (sms, one_permit) = (&sms, &one_permit);
        TestInbox::start(&sandbox.pool, move |inbox| {
            let inbox = inbox.state(sms.clone()).state(Arc::clone(one_permit));
            let handler = notify::handler().timeout(timeout).middleware(fail_once);
            inbox.register(handler).state(Arc::<AtomicBool>::default())
        })
    };
    let (inbox, first) = (start(Duration::from_mins(1)).await, message("m-1", "hello"));
    inbox.deliver(first.clone()).await;
    inbox.advance(Duration::from_mins(1)).await;
    assert_eq!(inbox.outcome(&first).await, TestOutcome::Processed);

    let inbox = start(Duration::from_millis(100)).await;
    let outcome = inbox.deliver(message("m-2", "hello")).await;
    assert!(
        matches!(&outcome, TestOutcome::Failed(why) if why.contains("did not finish")),
        "{outcome:?}"
    );
    assert_eq!(sms.calls().len(), 1);
}
