//! Polls a client, and has librdkafka's callbacks for logs, errors, tokens and rebalances.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::client::{ClientContext, OAuthToken};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, RebalanceProtocol};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::BorrowedMessage;
use rdkafka::types::RDKafkaRespErr;

use super::token::Token;
use crate::log_limit::log_limited;

/// The limit for one call of [`events`], so that a flood of them cannot keep a thread from its other work.
const MAX_EVENTS: usize = 500;

pub(super) type Client = BaseConsumer<Context>;

#[derive(Default)]
pub(super) struct Context {
    rebalances: Mutex<Vec<Rebalance>>,
    is_closing: AtomicBool,
    token: Option<Token>,
    /// Set by each callback whose event a poll does not return. Such a poll looks as if the queue were empty.
    has_served: AtomicBool,
    /// Set when the client resets an offset that is out of range.
    pub(super) was_reset: AtomicBool,
    /// Set after an error that a new client with the current endpoint might avoid.
    pub(super) is_stale: Arc<AtomicBool>,
    /// Why a connection failed. Requests report only that they timed out.
    pub(super) connection_error: Arc<Mutex<Option<String>>>,
}

/// An entry of the client's queue.
pub(super) enum Event<'c> {
    Record(BorrowedMessage<'c>),
    Error(KafkaError),
    /// A callback has served it, for example a log line or a rebalance.
    Served,
}

/// librdkafka waits until each rebalance is completed with [`assign`] or [`unassign`].
pub(super) enum Rebalance {
    Assigned(TopicPartitionList),
    Revoked(TopicPartitionList),
    /// The group has evicted this member and already reassigned the partitions.
    Lost(TopicPartitionList),
}

impl Context {
    pub(super) fn new(token: Option<Token>) -> Self {
        Self {
            token,
            ..Self::default()
        }
    }

    fn record_served(&self) {
        self.has_served.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_rebalances(&self) -> Vec<Rebalance> {
        std::mem::take(&mut self.rebalances.lock())
    }

    /// Completes pending rebalances, and later ones as they arrive. Otherwise closing the client would hang.
    pub(super) fn close(&self, client: &Client) {
        self.is_closing.store(true, Ordering::Relaxed);
        for rebalance in self.take_rebalances() {
            match rebalance {
                Rebalance::Assigned(partitions) => drop(assign(client, &partitions)),
                Rebalance::Revoked(partitions) | Rebalance::Lost(partitions) => {
                    unassign(client, &partitions)
                }
            }
        }
    }
}

impl ClientContext for Context {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(
        &self,
        _: Option<&str>,
    ) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        self.record_served();
        let token = self.token.as_ref().map(Token::latest);
        Ok(token.ok_or("the endpoint has no token: set one with `Endpoint::token`")?)
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, line: &str) {
        use RDKafkaLogLevel::{Debug, Info, Notice};
        self.record_served();
        // librdkafka has no other event for a reset.
        if facility == "OFFSET" {
            self.was_reset.store(true, Ordering::Relaxed);
        }
        match level {
            Notice | Info | Debug => tracing::debug!(facility, "librdkafka: {line}"),
            _ => log_limited!(warn, facility, facility, "librdkafka: {line}"),
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        log_limited!(warn, error.to_string(), %error, reason, "Kafka");
        let code = error.rdkafka_error_code();
        let is_refused = matches!(
            code,
            Some(Code::Authentication | Code::SaslAuthenticationFailed | Code::SSL)
        );
        if is_refused || code == Some(Code::AllBrokersDown) {
            self.is_stale.store(true, Ordering::Relaxed);
        }
        // An unreachable broker must not hide a wrong certificate or password.
        let mut known = self.connection_error.lock();
        if is_refused || (code == Some(Code::BrokerTransportFailure) && known.is_none()) {
            *known = Some(reason.to_owned());
        }
    }

    fn stats_raw(&self, statistics: &[u8]) {
        self.record_served();
        tracing::debug!(statistics = %String::from_utf8_lossy(statistics), "librdkafka");
    }
}

impl ConsumerContext for Context {
    /// Only queues the rebalance, so that the poller can keep polling while handlers finish.
    fn rebalance(&self, client: &Client, what: RDKafkaRespErr, list: &mut TopicPartitionList) {
        self.record_served();
        let rebalance = match what {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => Rebalance::Assigned,
            _ if client.assignment_lost() => Rebalance::Lost,
            _ => Rebalance::Revoked,
        };
        self.rebalances.lock().push(rebalance(list.clone()));
        if self.is_closing.load(Ordering::Relaxed) {
            self.close(client);
        }
    }

    fn commit_callback(&self, _: KafkaResult<()>, _: &TopicPartitionList) {
        self.record_served();
    }
}

/// Polls without waiting, until the queue is empty or [`MAX_EVENTS`] is reached.
pub(super) fn events(client: &Client) -> impl Iterator<Item = Event<'_>> {
    let has_served = &client.context().has_served;
    let poll = || match client.poll(Duration::ZERO) {
        Some(Ok(record)) => Some(Event::Record(record)),
        Some(Err(error)) => Some(Event::Error(error)),
        None if has_served.swap(false, Ordering::Relaxed) => Some(Event::Served),
        None => None,
    };
    std::iter::from_fn(poll).take(MAX_EVENTS)
}

pub(super) fn assign(client: &Client, partitions: &TopicPartitionList) -> KafkaResult<()> {
    match client.rebalance_protocol() {
        RebalanceProtocol::Cooperative => client.incremental_assign(partitions),
        _ => client.assign(partitions),
    }
}

pub(super) fn unassign(client: &Client, partitions: &TopicPartitionList) {
    let done = match client.rebalance_protocol() {
        RebalanceProtocol::Cooperative => client.incremental_unassign(partitions),
        _ => client.unassign(),
    };
    if let Err(error) = done {
        log_limited!(warn, (), %error, "cannot unassign the partitions");
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::config::ClientConfig;

    use super::*;

    #[test]
    fn events_end_even_if_the_queue_is_never_empty() {
        let client: Client = ClientConfig::new()
            .create_with_context(Context::default())
            .unwrap();
        let log = || client.context().log(RDKafkaLogLevel::Debug, "FAIL", "down");
        log();
        let served = events(&client).inspect(|_| log()).take(MAX_EVENTS + 1);
        assert_eq!(served.count(), MAX_EVENTS);
    }
}
