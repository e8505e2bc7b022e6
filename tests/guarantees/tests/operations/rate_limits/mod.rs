//! Rate limits: all processes share their permits, and a message that waits for one holds up only its own key.

mod attempts;
mod kit;
mod recipe;
mod shared;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use inbox_runtime::HandlerError;
use inbox_runtime::config::Rate;

const HOUR: Duration = Duration::from_hours(1);

/// Allows only one call while a test runs.
const HOURLY: Rate = Rate::new(1, HOUR);

/// A service that records its calls.
#[derive(Clone, Default)]
struct Provider(Arc<Mutex<Vec<(String, Instant)>>>);

impl Provider {
    /// Fails for a name that starts with `broken`, and asks for an hour's wait the first time that it gets `busy`.
    async fn call(&self, name: &str) -> Result<(), HandlerError> {
        let mut calls = self.0.lock().unwrap();
        let is_first = calls.iter().all(|(earlier, _)| earlier != name);
        calls.push((name.to_owned(), Instant::now()));
        match name {
            "busy" if is_first => Err(HandlerError::throttled("provider", HOUR)),
            _ if name.starts_with("broken") => Err("the provider has failed".into()),
            _ => Ok(()),
        }
    }

    fn calls(&self) -> Vec<String> {
        let calls = self.0.lock().unwrap();
        calls.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Checks that no call came earlier than the rate allows, counted from a time before the first.
    fn assert_rate(&self, since: Instant, per_second: u32) {
        for (earlier, (name, at)) in (0..).zip(self.0.lock().unwrap().iter()) {
            let earliest = Duration::from_secs(1) * earlier / per_second;
            assert!(
                *at - since >= earliest,
                "{name} came after {:?}",
                *at - since
            );
        }
    }
}

fn ids(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("m-{n}"))
}
