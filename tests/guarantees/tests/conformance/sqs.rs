//! Amazon SQS, on an emulator.

use std::time::Duration;

use async_trait::async_trait;
use inbox_conformance::{self as conformance, Ability, Case, Rig, Setup, suite};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::sqs::TestQueue;
use inbox_runtime::brokers::sqs::SqsSource;
use inbox_runtime::{BoxError, Envelope};

use super::shared::Server;

/// The time until an unsettled message is redelivered. This tolerates a machine stall of half that time.
const VISIBILITY: Duration = Duration::from_secs(6);
const SHORT: Duration = Duration::from_secs(4);
/// For the case that fails if a lease expires. This tolerates a machine stall of six seconds.
const KEPT: Duration = Duration::from_secs(9);

struct Queue<const FIFO: bool, const EXTENDED: bool> {
    queue: TestQueue,
    visibility: Duration,
    server: Server,
}

type Standard = Queue<false, true>;
type Unextended = Queue<false, false>;
type Fifo = Queue<true, true>;

#[async_trait]
impl<const FIFO: bool, const EXTENDED: bool> Rig for Queue<FIFO, EXTENDED> {
    type Source = SqsSource;

    fn lacks(ability: Ability) -> Option<&'static str> {
        match ability {
            Ability::Trim | Ability::TrimPending => {
                Some("the broker has no positions that could prove a loss")
            }
            Ability::History => Some("the broker keeps no acked messages"),
            Ability::Cut => Some("a receipt belongs to no connection"),
            Ability::Crash => Some("the emulator saves its messages only at an orderly stop"),
            _ => None,
        }
    }

    async fn fresh(setup: Setup) -> Result<Self, BoxError> {
        // The emulator has one thread, and each request scans its whole queue.
        let server = match setup {
            Setup::Backlog => Server::new("sqs", Setup::OwnBroker),
            _ => Server::new("sqs", setup),
        };
        let attributes = (FIFO || setup == Setup::Ordered).then_some(("FifoQueue", "true"));
        Ok(Self {
            queue: TestQueue::on(&server.url("SQS_ENDPOINT"), attributes.as_slice()).await,
            visibility: match setup {
                Setup::ShortWindow if EXTENDED => KEPT,
                Setup::ShortWindow => SHORT,
                _ => VISIBILITY,
            },
            server,
        })
    }

    fn source(&self) -> SqsSource {
        let source = self.queue.source().visibility_timeout(self.visibility);
        if EXTENDED {
            source
        } else {
            source.without_extension()
        }
    }

    /// Uses one message group, which matters only to a FIFO queue.
    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        let keyed: Vec<_> = messages
            .iter()
            .map(|one| one.clone().key("acc-1"))
            .collect();
        self.queue.publish(&keyed).await;
        Ok(())
    }

    async fn left(&self) -> Result<u64, BoxError> {
        Ok(self.queue.left().await)
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::stop)
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::again)?;
        // An ack returns before its delete is sent, so the case cannot know about lost deletes. Without this wait, it
        // would end before those messages are redelivered.
        self.queue.until_empty().await;
        Ok(())
    }

    fn address(&self) -> String {
        self.queue.url.clone()
    }

    async fn attach(address: &str) -> Result<Self, BoxError> {
        Ok(Self {
            queue: TestQueue::at(address),
            visibility: VISIBILITY,
            server: Server(None),
        })
    }
}

suite!(Standard);

#[test]
fn a_message_that_outlasts_an_unextended_visibility_timeout_takes_effect_once() {
    conformance::test::<Unextended>(Case::Window, module_path!());
}

/// The cases that a locked group or a deduplication id can break.
mod slow_fifo {
    use super::*;

    cases! {
        Fifo;
        unsettled_messages_are_redelivered: Unsettled,
        a_nacked_message_is_redelivered: Nacked,
        a_message_takes_effect_once_when_its_ack_is_lost: LostAck,
        a_failed_message_is_retried: Retried,
        poison_becomes_a_dead_letter: Poison,
        a_shutdown_with_a_zero_timeout_loses_no_message: ImmediateShutdown,
        unusual_ids_stay_distinct: OddIds,
    }
}
