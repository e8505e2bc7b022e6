//! The queue, the exchanges and the bindings that a source declares.

use std::collections::BTreeMap;

use inbox_core::SourceError;
use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::{AMQPValue, FieldTable, ShortString};

use super::amqp::{is_soft, reason, short};

/// The kind of a queue that a source declares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueKind {
    /// Replicated and always durable; counts the deliveries of each message.
    Quorum,
    /// On one node; does not count.
    Classic,
}

/// How an exchange chooses the queues that get a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExchangeKind {
    /// By patterns of the routing key, in which `*` is one word and `#` any number: `order.*`.
    Topic,
    /// By the whole routing key.
    Direct,
    /// All that are bound.
    Fanout,
}

/// A queue as a source declares it: made if it is missing, checked if it is there.
///
/// For one event that goes to many services, each declares the same exchange and a queue of its own:
///
/// ```
/// use inbox_runtime::brokers::{Declaration, ExchangeKind, QueueKind, RabbitMq};
///
/// let orders = RabbitMq::new("amqp://localhost").queue("billing.orders").declare(
///     Declaration::new(QueueKind::Quorum)
///         .exchange("shop", ExchangeKind::Topic)
///         .bind("shop", "order.*"),
/// );
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct Declaration {
    kind: QueueKind,
    pub(super) durable: bool,
    arguments: Arguments,
    exchanges: Vec<(String, ExchangeKind)>,
    bindings: Vec<(String, String)>,
}

/// The value of a queue's argument.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Argument {
    /// A number, such as a limit or milliseconds.
    Number(i64),
    /// A text, such as the name of an exchange.
    Text(String),
    /// A switch.
    Bool(bool),
}

impl From<i64> for Argument {
    fn from(number: i64) -> Self {
        Self::Number(number)
    }
}

impl From<i32> for Argument {
    fn from(number: i32) -> Self {
        Self::Number(number.into())
    }
}

impl From<u32> for Argument {
    fn from(number: u32) -> Self {
        Self::Number(number.into())
    }
}

impl From<&str> for Argument {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Argument {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<bool> for Argument {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<QueueKind> for Declaration {
    fn from(kind: QueueKind) -> Self {
        Self::new(kind)
    }
}

pub(super) const DELIVERY_LIMIT: &str = "x-delivery-limit";
pub(super) const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";
pub(super) const QUEUE_TYPE: &str = "x-queue-type";

/// A delivery limit that is never reached. Not -1, which RabbitMQ 3 takes for 0.
pub(super) const UNLIMITED: i64 = i32::MAX as i64;

pub(super) type Arguments = BTreeMap<String, Argument>;

impl Declaration {
    /// A durable queue of this kind.
    #[must_use]
    pub const fn new(kind: QueueKind) -> Self {
        Self {
            kind,
            durable: true,
            arguments: Arguments::new(),
            exchanges: Vec::new(),
            bindings: Vec::new(),
        }
    }

    /// Whether the queue outlives a restart of the server. It does by default; only a classic queue can be
    /// without.
    #[must_use]
    pub const fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// How often a quorum queue redelivers a message before it dead-letters it. Needs a
    /// [`dead_letter_exchange`](Self::dead_letter_exchange), without which the message would be dropped.
    ///
    /// A redelivery also counts where no handler failed: after a lost connection, a restart, a crash. So keep it
    /// far above `max_attempts` of the handlers, whose failures end in the inbox's own dead letters.
    #[must_use]
    pub fn delivery_limit(self, limit: u32) -> Self {
        self.argument(DELIVERY_LIMIT, limit)
    }

    /// Lifts the limit of 20 redeliveries that RabbitMQ 4 gives a quorum queue, by an `x-delivery-limit` of 2147483647.
    /// Whoever else declares the queue has to repeat that argument, and an existing queue cannot get it.
    #[must_use]
    pub fn unlimited_deliveries(self) -> Self {
        self.argument(DELIVERY_LIMIT, UNLIMITED)
    }

    /// The exchange to which the queue dead-letters.
    #[must_use]
    pub fn dead_letter_exchange(self, exchange: impl Into<String>) -> Self {
        self.argument(DEAD_LETTER_EXCHANGE, exchange.into())
    }

    /// Sets any other argument of the queue, such as `x-single-active-consumer`. The last value for a name applies.
    #[must_use]
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<Argument>) -> Self {
        self.arguments.insert(name.into(), value.into());
        self
    }

    /// Declares a durable exchange too, before the queue is [bound](Self::bind).
    #[must_use]
    pub fn exchange(mut self, name: impl Into<String>, kind: ExchangeKind) -> Self {
        self.exchanges.push((name.into(), kind));
        self
    }

    /// Binds the queue to an exchange that exists or is [declared](Self::exchange). Bindings are only added, never removed.
    #[must_use]
    pub fn bind(mut self, exchange: impl Into<String>, routing_key: impl Into<String>) -> Self {
        self.bindings.push((exchange.into(), routing_key.into()));
        self
    }

    pub(super) fn declared_limit(&self) -> Option<i64> {
        match self.arguments.get(DELIVERY_LIMIT) {
            Some(Argument::Number(limit)) => Some(*limit),
            _ => None,
        }
    }

    /// All arguments, including the kind.
    pub(super) fn arguments(&self) -> Arguments {
        let kind = match self.kind {
            QueueKind::Quorum => "quorum",
            QueueKind::Classic => "classic",
        };
        let kind = (QUEUE_TYPE.to_owned(), kind.into());
        self.arguments.clone().into_iter().chain([kind]).collect()
    }

    pub(super) const fn kind(&self) -> QueueKind {
        self.kind
    }

    /// Checks the settings that the server would accept although they lose messages. The server validates the others.
    pub(super) fn problem(&self, queue: &str) -> Option<String> {
        let problem = match self.declared_limit() {
            Some(..0) => {
                "a negative delivery limit, which RabbitMQ 3 takes for 0: use `unlimited_deliveries` instead"
            }
            Some(..UNLIMITED) if !self.arguments.contains_key(DEAD_LETTER_EXCHANGE) => {
                "a delivery limit and without a dead letter exchange, so RabbitMQ would drop messages: name one in \
                 `dead_letter_exchange`, or remove the limit"
            }
            _ if self.arguments.contains_key(QUEUE_TYPE) => {
                "the argument `x-queue-type`, which its `QueueKind` sets: remove the argument"
            }
            _ => return None,
        };
        Some(format!("the queue `{queue}` is declared with {problem}"))
    }

    pub(super) async fn declare(
        &self,
        channel: &lapin::Channel,
        queue: &str,
        name: &ShortString,
    ) -> Result<(), SourceError> {
        for (exchange, kind) in &self.exchanges {
            declare_exchange(channel, exchange, *kind).await?;
        }
        let arguments = table(&self.arguments())?;
        let options = QueueDeclareOptions {
            durable: self.durable,
            ..QueueDeclareOptions::default()
        };
        channel
            .queue_declare(name.clone(), options, arguments)
            .await
            .map_err(|error| {
                let remedy = if is_soft(&error, &AMQPSoftError::PRECONDITIONFAILED) {
                    ": it exists with other settings, or its arguments do not go together; make `declare` say what \
                     the queue is, or leave it off"
                } else {
                    ""
                };
                SourceError::new(format!(
                    "the queue `{queue}` cannot be declared ({}){remedy}",
                    reason(&error)
                ))
            })?;
        for (exchange, routing_key) in &self.bindings {
            channel
                .queue_bind(
                    name.clone(),
                    short(exchange).map_err(SourceError::new)?,
                    short(routing_key).map_err(SourceError::new)?,
                    QueueBindOptions::default(),
                    FieldTable::default(),
                )
                .await
                .map_err(|error| {
                    let remedy = if is_soft(&error, &AMQPSoftError::NOTFOUND) {
                        ": create the exchange first, as `.exchange(name, ExchangeKind::Topic)` does, or correct its name \
                         in `bind`"
                    } else {
                        ""
                    };
                    SourceError::new(format!(
                        "the queue `{queue}` cannot be bound to the exchange `{exchange}` ({}){remedy}",
                        reason(&error)
                    ))
                })?;
        }
        Ok(())
    }
}

async fn declare_exchange(
    channel: &lapin::Channel,
    name: &str,
    kind: ExchangeKind,
) -> Result<(), SourceError> {
    let kind = match kind {
        ExchangeKind::Topic => lapin::ExchangeKind::Topic,
        ExchangeKind::Direct => lapin::ExchangeKind::Direct,
        ExchangeKind::Fanout => lapin::ExchangeKind::Fanout,
    };
    let durable = ExchangeDeclareOptions {
        durable: true,
        ..ExchangeDeclareOptions::default()
    };
    let exchange = short(name).map_err(SourceError::new)?;
    let declaring = channel.exchange_declare(exchange, kind, durable, FieldTable::default());
    declaring.await.map_err(|error| {
        SourceError::new(format!(
            "the exchange `{name}` cannot be declared ({}): if it is somebody else's, leave `exchange` off and only `bind`",
            reason(&error)
        ))
    })
}

pub(super) fn table(arguments: &Arguments) -> Result<FieldTable, SourceError> {
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        let value = match value {
            Argument::Number(number) => AMQPValue::LongLongInt(*number),
            Argument::Text(text) => AMQPValue::LongString(text.as_str().into()),
            Argument::Bool(value) => AMQPValue::Boolean(*value),
        };
        table.insert(short(name).map_err(SourceError::new)?, value);
    }
    Ok(table)
}
