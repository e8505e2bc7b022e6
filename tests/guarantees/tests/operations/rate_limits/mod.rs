//! Rate limits: all processes share their permits, and a message that waits for one holds up only its own key.

mod attempts;
mod holds;
mod keys;
mod kit;
mod recipe;
mod shared;
mod turns;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use inbox_guarantees::{BuilderExt as _, Sandbox, TestDatabase};
use inbox_runtime::config::Rate;
use inbox_runtime::{HandlerError, InboxBuilder};

const HOUR: Duration = Duration::from_hours(1);

/// Allows only one call while a test runs.
const HOURLY: Rate = Rate::new(1, HOUR);

/// A service that records its calls.
#[derive(Clone, Default)]
struct Provider(Arc<Mutex<Vec<(String, Instant)>>>);

impl Provider {
    /// Fails for a name that starts with `broken`. Asks for an hour's wait the first time that it gets a name that starts
    /// with `busy`, and for a second each time that it gets `oversized`.
    async fn call(&self, name: &str) -> Result<(), HandlerError> {
        let mut calls = self.0.lock().unwrap();
        let is_first = calls.iter().all(|(earlier, _)| earlier != name);
        calls.push((name.to_owned(), Instant::now()));
        match name {
            _ if is_first && name.starts_with("busy") => {
                Err(HandlerError::throttled("provider", HOUR))
            }
            "oversized" => Err(HandlerError::throttled("provider", Duration::from_secs(1))),
            _ if name.starts_with("broken") => Err("the provider has failed".into()),
            _ => Ok(()),
        }
    }

    fn calls(&self) -> Vec<String> {
        let calls = self.0.lock().unwrap();
        calls.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Checks that no call came earlier than the rate allows, counted from a time before the first, and that no second
    /// had a burst. A busy machine can still delay a call between its start and its record here.
    fn assert_rate(&self, since: Instant, per_second: u32) {
        let calls = self.0.lock().unwrap();
        for burst in calls.windows(per_second as usize + 3) {
            let took = burst[burst.len() - 1].1 - burst[0].1;
            assert!(
                took >= Duration::from_secs(1),
                "{} calls took {took:?}",
                burst.len()
            );
        }
        for (earlier, (name, at)) in (0..).zip(calls.iter()) {
            let earliest = Duration::from_secs(1) * earlier / per_second;
            assert!(
                *at - since >= earliest,
                "{name} came after {:?}",
                *at - since
            );
        }
    }
}

/// The messages that wait for the limit.
const WAITING: &str =
    "inbox_messages WHERE status = 'pending' AND last_error LIKE '%rate limit `provider`%'";

async fn replica<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    provider: &Provider,
    rate: Rate,
) -> InboxBuilder<Db> {
    let inbox = sandbox.inbox_on(sandbox.another_pool(8).await);
    inbox
        .rate_limit("provider", rate)
        .state(provider.clone())
        .fast_polls()
}

fn ids(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("m-{n}"))
}
