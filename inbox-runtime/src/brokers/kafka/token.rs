//! Keeps a client's OAUTHBEARER token current.
//!
//! librdkafka asks for tokens on the thread that polls it. Waiting for the provider there would delay records, commits
//! and delivery reports, so a task fetches each token ahead of time, and the callback only copies the latest one.

use std::time::{Duration, SystemTime};

use rdkafka::client::OAuthToken;
use tokio::sync::watch;

use super::message::timestamp;
use crate::brokers::endpoint::{Credentials, Endpoint, Locator};
use crate::log_limit::log_limited;

/// How often a token without an expiry time is refreshed.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The latest token. Refreshing ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Token(watch::Receiver<String>);

impl Token {
    /// Starts refreshing the endpoint's token, if it has one.
    pub(super) fn start(locator: &Locator, endpoint: Endpoint) -> Option<Self> {
        let Some(Credentials::Token(first)) = endpoint.credentials else {
            return None;
        };
        let (sender, receiver) = watch::channel(first);
        tokio::spawn(refresh(locator.clone(), sender, endpoint.token_expires_at));
        Some(Self(receiver))
    }

    pub(super) fn latest(&self) -> OAuthToken {
        OAuthToken {
            token: self.0.borrow().clone(),
            // librdkafka only logs the name. Brokers read the principal from the token.
            principal_name: String::new(),
            // This only determines when librdkafka asks again. Brokers tell it when to reauthenticate.
            lifetime_ms: timestamp(SystemTime::now() + MIN_INTERVAL).unwrap_or_default(),
        }
    }
}

async fn refresh(
    locator: Locator,
    latest: watch::Sender<String>,
    mut expires_at: Option<SystemTime>,
) {
    loop {
        // Half of the remaining time leaves room for retries.
        let delay = expires_at.map_or(DEFAULT_INTERVAL, |time| {
            time.duration_since(SystemTime::now()).unwrap_or_default() / 2
        });
        tokio::select! {
            () = latest.closed() => return,
            () = tokio::time::sleep(delay.max(MIN_INTERVAL)) => {}
        }
        match locator.endpoint().await {
            Ok(endpoint) => {
                expires_at = endpoint.token_expires_at;
                // Other credentials need a new client, which is created once a broker rejects the old token.
                if let Some(Credentials::Token(token)) = endpoint.credentials {
                    latest.send_replace(token);
                }
            }
            Err(error) => log_limited!(
                warn,
                (),
                error = &error as &dyn std::error::Error,
                "cannot refresh the Kafka token; using the previous one until it expires"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refreshing_survives_a_failed_provider_and_ends_with_the_client() {
        static CALLS: AtomicU32 = AtomicU32::new(0);
        let locator = Locator::provided(|| async {
            match CALLS.fetch_add(1, Relaxed) {
                0 => Err("sealed".into()),
                _ => Ok(Endpoint::new("a:1").token("new")),
            }
        });
        let token = Token::start(&locator, Endpoint::new("a:1").token("old")).unwrap();
        for expected in ["old", "new"] {
            sleep(DEFAULT_INTERVAL + MIN_INTERVAL).await;
            assert_eq!(token.latest().token, expected);
        }
        drop(token);
        sleep(DEFAULT_INTERVAL * 2).await;
        assert_eq!(CALLS.load(Relaxed), 2);
    }
}
