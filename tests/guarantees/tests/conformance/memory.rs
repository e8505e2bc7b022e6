//! The in-memory broker, with its own capabilities and with those of other brokers.

use std::marker::PhantomData;
use std::time::Duration;

use async_trait::async_trait;
use inbox_conformance::{Ability, Rig, Setup, suite};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::brokers::memory::{MemoryBroker, MemorySource};
use inbox_runtime::{BoxError, Envelope};

const QUEUE: &str = "orders";

/// The behavior that the broker imitates.
pub(crate) trait Manner: Send + Sync + 'static {
    /// Whether the broker revokes deliveries.
    const TAKES_AWAY: bool = true;

    fn capabilities(setup: Setup) -> Capabilities;
}

/// The broker's default behavior.
pub(crate) struct Itself;

impl Manner for Itself {
    const TAKES_AWAY: bool = false;

    fn capabilities(_setup: Setup) -> Capabilities {
        Capabilities::new()
            .max_delay(Duration::from_secs(60))
            .counts_nacks(false)
            .orders_by_key(true)
            .redelivers_in_order(true)
    }
}

/// Has no delays, counts nacks, and has an ack deadline.
pub(crate) struct AsRabbitMq;

impl Manner for AsRabbitMq {
    fn capabilities(setup: Setup) -> Capabilities {
        Capabilities::new().settle_window(match setup {
            Setup::ShortWindow => Duration::from_secs(1),
            _ => Duration::from_secs(30 * 60),
        })
    }
}

/// Has delays, and a lease that can be extended.
pub(crate) struct AsJetStream;

impl Manner for AsJetStream {
    fn capabilities(_setup: Setup) -> Capabilities {
        Capabilities::new()
            .max_delay(Duration::from_secs(60))
            .lease(Duration::from_millis(500))
    }
}

pub(crate) struct Memory<M> {
    broker: MemoryBroker,
    setup: Setup,
    manner: PhantomData<M>,
}

#[async_trait]
impl<M: Manner> Rig for Memory<M> {
    type Source = MemorySource;

    fn lacks(ability: Ability) -> Option<&'static str> {
        match ability {
            Ability::Trim | Ability::TrimPending => {
                Some("the broker has no positions that could prove a loss")
            }
            Ability::History => Some("the broker keeps no acked messages"),
            Ability::Processes => Some("the broker lives in one process"),
            Ability::ShortWindow if !M::TAKES_AWAY => {
                Some("the broker takes nothing away from an assignment that lives")
            }
            _ => None,
        }
    }

    async fn fresh(setup: Setup) -> Result<Self, BoxError> {
        Ok(Self {
            broker: MemoryBroker::new(),
            setup,
            manner: PhantomData,
        })
    }

    fn source(&self) -> MemorySource {
        let capabilities = M::capabilities(self.setup);
        self.broker.queue(QUEUE).with_capabilities(capabilities)
    }

    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        for message in messages {
            self.broker.publish(QUEUE, message.clone());
        }
        Ok(())
    }

    async fn left(&self) -> Result<u64, BoxError> {
        let queue = self.broker.queue_state(QUEUE);
        let left = queue.ready + queue.delayed + queue.outstanding;
        Ok(u64::try_from(left)?)
    }

    async fn cut(&self) -> Result<(), BoxError> {
        self.broker.disconnect(QUEUE);
        Ok(())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.broker.fail_open(QUEUE, u32::MAX);
        self.broker.crash();
        Ok(())
    }

    async fn crash(&self) -> Result<(), BoxError> {
        self.stop().await
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.broker.fail_open(QUEUE, 0);
        Ok(())
    }
}

mod itself {
    use super::*;
    suite!(Memory<Itself>);
}

#[cfg(feature = "servers")]
mod slow_as_rabbitmq {
    use super::*;

    // The cases that depend on delays and the ack deadline.
    cases! {
        Memory<AsRabbitMq>;
        deliveries_are_counted: Counted,
        a_failed_message_is_retried_without_blocking_others: Retried,
        poison_messages_are_dead_lettered_and_others_are_processed: Poison,
        a_message_takes_effect_once_for_each_consumer: FanOut,
        a_graceful_shutdown_finishes_running_handlers: GracefulShutdown,
        a_message_takes_effect_once_when_its_delivery_is_revoked: Window,
    }
}

#[cfg(feature = "servers")]
mod slow_as_jetstream {
    use super::*;

    // The cases that depend on delays and leases.
    cases! {
        Memory<AsJetStream>;
        a_message_nacked_with_a_delay_is_redelivered_after_the_delay: Delayed,
        a_failed_message_is_retried_without_blocking_others: Retried,
        leases_of_unsettled_deliveries_are_extended: Lease,
        a_message_takes_effect_once_when_its_delivery_is_revoked: Window,
    }
}
