//! The guide's example, with two replicas and a provider that asks for a wait.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use inbox_guarantees::{BuilderExt as _, TestDatabase as _, assert_in_guide};
use inbox_runtime::testing::message;
use inbox_runtime::{HandlerError, InboxBuilder, State, Steps, inbox_handler};
use sqlx::Postgres;

use super::ids;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Records each call, and refuses the first.
#[derive(Clone, Default)]
struct Sms(Arc<Mutex<Vec<(String, Instant)>>>);

#[derive(Debug, thiserror::Error)]
enum SmsError {
    #[error("too many requests")]
    TooManyRequests { retry_after: Duration },
}

impl Sms {
    async fn send(&self, _key: String, text: &str) -> Result<(), SmsError> {
        let mut calls = self.0.lock().unwrap();
        calls.push((text.to_owned(), Instant::now()));
        match calls.len() {
            1 => Err(SmsError::TooManyRequests {
                retry_after: RETRY_AFTER,
            }),
            _ => Ok(()),
        }
    }
}

// From external-calls.md:
use inbox_runtime::config::Rate;

fn configure(inbox: InboxBuilder<Postgres>, sms: Sms) -> InboxBuilder<Postgres> {
    let inbox = inbox.rate_limit("provider", Rate::per_second(10));
    inbox.register(notify::handler()).state(sms)
}

#[inbox_handler(consumer = "sms")]
async fn notify(
    text: String,
    steps: Steps<Postgres>,
    State(sms): State<Sms>,
) -> Result<(), HandlerError> {
    let send = async |key| match sms.send(key, &text).await {
        Err(SmsError::TooManyRequests { retry_after }) => {
            Err(HandlerError::throttled("provider", retry_after))
        }
        sent => Ok(sent?),
    };
    steps.limited("provider").run("send", send).await
}
// End of the guide's code.

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_example_keeps_to_the_rate_and_to_a_retry_after() {
    assert_in_guide(include_str!("recipe.rs"));
    let (sandbox, sms) = (Postgres::fresh(12).await, Sms::default());
    let start = || configure(sandbox.inbox(), sms.clone()).start();
    let replicas = [start().await, start().await];
    sandbox.deliver(message("refused", "refused")).await;
    ids(7).for_each(|id| sandbox.publish(message(&id, &id)));
    sandbox.until_count(8, "inbox_processed_messages").await;
    for running in replicas {
        assert_eq!(running.monitor().total().failures, 0);
        running.stop().await;
    }

    let mut calls = sms.0.lock().unwrap().clone();
    let (_, refused_at) = calls.remove(0);
    for (earlier, (text, at)) in (0..).zip(&calls) {
        assert!(
            *at - refused_at >= RETRY_AFTER + Duration::from_millis(100) * earlier,
            "{text}"
        );
    }
    let mut sent = Vec::from_iter(calls.into_iter().map(|(text, _)| text));
    sent.sort();
    assert_eq!(sent, Vec::from_iter(ids(7).chain(["refused".to_owned()])));
}
