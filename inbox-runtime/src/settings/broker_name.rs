//! Decides whether two processes use the same broker, although a cluster's nodes change over time.

use inbox_core::adapter::Publisher;

use crate::brokers::queue_name;
use crate::db::QueueName;

/// Starts a recorded name that the user gave.
const GIVEN: &str = "named:";

/// The name that a relay knows its broker by.
#[derive(Clone)]
pub(crate) struct BrokerName {
    address: String,
    given: Option<String>,
}

impl BrokerName {
    pub(crate) fn new(publisher: &dyn Publisher, given: Option<&str>) -> Self {
        Self {
            address: publisher.broker_name(),
            given: given.map(|name| format!("{GIVEN}{}:{name}", publisher.system())),
        }
    }

    /// Returns the name to record.
    pub(crate) fn as_str(&self) -> &str {
        self.given.as_ref().unwrap_or(&self.address)
    }

    pub(crate) fn is_in(&self, recorded: &[String]) -> bool {
        recorded.iter().any(|one| one == self.as_str())
    }

    /// Returns `true` if the relay may send from an outbox with these names. An outbox that has no given name yet
    /// adopts one from a relay whose address it knows.
    pub(crate) fn fits(&self, recorded: &[String]) -> bool {
        let is_named = self.given.is_some() && recorded.iter().any(|one| one.starts_with(GIVEN));
        let knows_address = recorded.iter().any(|one| share_a_node(one, &self.address));
        recorded.is_empty() || self.is_in(recorded) || (knows_address && !is_named)
    }
}

/// Compares two results of [`Source::queue_name`](inbox_core::adapter::Source::queue_name).
pub(crate) fn is_same_queue(one: &str, other: &str) -> bool {
    match (queue_name::split(one), queue_name::split(other)) {
        (Some((queue, broker)), Some((other_queue, other_broker))) => {
            queue == other_queue && share_a_node(broker, other_broker)
        }
        _ => one == other,
    }
}

/// Compares two results of [`Publisher::broker_name`].
/// Splits one of [`Source::queues`](inbox_core::adapter::Source::queues).
pub(crate) fn split_queue(text: &str) -> QueueName {
    let (name, broker) = queue_name::split(text).unzip();
    QueueName {
        name: name.unwrap_or(text).to_owned(),
        // An endpoint from a provider has no nodes in its name.
        broker: broker
            .filter(|it| nodes(it).next().is_some())
            .map(str::to_owned),
    }
}

/// Returns whether two queues are on the same broker, or `None` if that is unknown.
pub(crate) fn share_a_broker(one: &QueueName, other: &QueueName) -> Option<bool> {
    Some(share_a_node(one.broker.as_ref()?, other.broker.as_ref()?))
}

fn share_a_node(one: &str, other: &str) -> bool {
    one == other || nodes(one).any(|node| nodes(other).any(|it| it == node))
}

/// Returns each node of `system:node,node` with its system.
fn nodes(name: &str) -> impl Iterator<Item = (&str, &str)> {
    let (system, nodes) = name.split_once(':').unwrap_or_default();
    let nodes = nodes.split(',').filter(|node| !node.is_empty());
    nodes.map(move |node| (system, node))
}

#[cfg(test)]
mod tests {
    use super::is_same_queue;

    #[test]
    fn a_queue_is_recognized_through_any_node() {
        assert!(is_same_queue("`q` on x:a,b", "`q` on x:b,c"));
        assert!(is_same_queue("`q` on x", "`q` on x"));
        for other in ["`r` on x:a,b", "`q` on y:a,b", "`q` on x:,c", "`q` on x"] {
            assert!(!is_same_queue("`q` on x:,a,b", other), "{other}");
        }
    }
}
