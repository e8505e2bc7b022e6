//! The queue, the exchanges and the bindings that a source declares.

use std::collections::BTreeMap;

use inbox_core::adapter::SourceError;
use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::{AMQPValue, FieldTable, ShortString};

use super::amqp::{is_soft, reason, short};

/// The type of a queue that a source declares.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
/// # fn example(broker: RabbitMq) {
/// let orders = broker.queue("orders").declare(QueueKind::Quorum);
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueKind {
    /// A replicated, durable queue that counts the deliveries of each message.
    Quorum,
    /// A queue on a single node that does not count deliveries.
    Classic,
}

/// The type of an exchange, which determines how it routes messages to queues.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::rabbitmq::{Declaration, ExchangeKind, QueueKind};
/// let queue = Declaration::new(QueueKind::Quorum).exchange("shop", ExchangeKind::Topic).bind("shop", "order.*");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExchangeKind {
    /// Matches routing keys against patterns such as `order.*`, where `*` is one word and `#` is zero or more.
    Topic,
    /// Matches the routing key exactly.
    Direct,
    /// Routes every message to all bound queues.
    Fanout,
}

/// A queue that a source declares, with its exchanges and bindings.
///
/// The source creates the queue if it is missing. If the queue exists with different settings, the source fails to
/// open. Pass the declaration to [`RabbitMqSource::declare`](crate::brokers::rabbitmq::RabbitMqSource::declare).
///
/// # Examples
///
/// To deliver an event to several services, let each of them declare the same exchange and its own queue:
///
/// ```
/// use inbox_runtime::brokers::rabbitmq::{Declaration, ExchangeKind, QueueKind, RabbitMq};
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

/// The value of a queue argument. See [`Declaration::argument`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::rabbitmq::Argument;
/// assert_eq!(Argument::from(true), Argument::Bool(true));
/// assert_eq!(Argument::from("lazy"), Argument::Text("lazy".to_owned()));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Argument {
    /// An integer, such as a limit or a time in milliseconds.
    Number(i64),
    /// A string, such as the name of an exchange.
    Text(String),
    /// A boolean.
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

/// A delivery limit that is never reached. RabbitMQ 3 would treat -1 as 0.
pub(super) const UNLIMITED: i64 = i32::MAX as i64;

pub(super) type Arguments = BTreeMap<String, Argument>;

impl Declaration {
    /// Creates a declaration for a durable queue of the given type.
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

    /// Sets whether the queue survives a server restart. Defaults to `true`.
    ///
    /// Only classic queues can be non-durable.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
    /// let queue = Declaration::new(QueueKind::Classic).durable(false);
    /// ```
    #[must_use]
    pub const fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// Sets how many times a quorum queue redelivers a message before dead-lettering it (`x-delivery-limit`).
    ///
    /// This requires a [`dead_letter_exchange`](Self::dead_letter_exchange), because RabbitMQ would otherwise drop the
    /// message. RabbitMQ 4 defaults to 20.
    ///
    /// Each restart, crash or lost connection uses up deliveries of every prefetched message, so a limit below 100 gets
    /// a warning. One below the handlers' `max_attempts` is rejected. The limit of an existing queue cannot be raised.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
    /// let queue = Declaration::new(QueueKind::Quorum).delivery_limit(100).dead_letter_exchange("dead");
    /// ```
    #[must_use]
    pub fn delivery_limit(self, limit: u32) -> Self {
        self.argument(DELIVERY_LIMIT, limit)
    }

    /// Removes the default limit of 20 redeliveries that RabbitMQ 4 applies to quorum queues.
    ///
    /// This sets `x-delivery-limit` to 2147483647. Every other client that declares the queue must pass the same
    /// argument, and it cannot be added to an existing queue.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
    /// let queue = Declaration::new(QueueKind::Quorum).unlimited_deliveries();
    /// ```
    #[must_use]
    pub fn unlimited_deliveries(self) -> Self {
        self.argument(DELIVERY_LIMIT, UNLIMITED)
    }

    /// Sets the exchange that receives the messages that RabbitMQ dead-letters. By default, there is none.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
    /// let queue = Declaration::new(QueueKind::Quorum).dead_letter_exchange("dead");
    /// ```
    #[must_use]
    pub fn dead_letter_exchange(self, exchange: impl Into<String>) -> Self {
        self.argument(DEAD_LETTER_EXCHANGE, exchange.into())
    }

    /// Sets any other queue argument, replacing an earlier value with the same name.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
    /// let queue = Declaration::new(QueueKind::Quorum).argument("x-single-active-consumer", true);
    /// ```
    #[must_use]
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<Argument>) -> Self {
        self.arguments.insert(name.into(), value.into());
        self
    }

    /// Also declares a durable exchange, before the queue is [bound](Self::bind).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, ExchangeKind, QueueKind};
    /// let queue = Declaration::new(QueueKind::Quorum).exchange("events", ExchangeKind::Fanout).bind("events", "");
    /// ```
    #[must_use]
    pub fn exchange(mut self, name: impl Into<String>, kind: ExchangeKind) -> Self {
        self.exchanges.push((name.into(), kind));
        self
    }

    /// Binds the queue to an exchange, which must exist or be [declared](Self::exchange).
    ///
    /// The source only adds bindings. Removing this call does not remove the binding from the server.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
    /// let queue = Declaration::new(QueueKind::Quorum).bind("shop", "order.*");
    /// ```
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

    /// Rejects settings that the server accepts but that lose messages. The server validates the rest.
    pub(super) fn problem(&self, queue: &str) -> Option<String> {
        let problem = match self.declared_limit() {
            Some(..0) => {
                "a negative delivery limit, which RabbitMQ 3 treats as 0: use `unlimited_deliveries` instead"
            }
            Some(..UNLIMITED) if !self.arguments.contains_key(DEAD_LETTER_EXCHANGE) => {
                "a delivery limit but no dead letter exchange, so RabbitMQ would drop messages: set one with \
                 `dead_letter_exchange`, or remove the limit"
            }
            _ if self.arguments.contains_key(QUEUE_TYPE) => {
                "the argument `x-queue-type`, which `QueueKind` already sets: remove the argument"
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
            let name = short(exchange).map_err(SourceError::new)?;
            declare_exchange(channel, name, *kind, false)
                .await
                .map_err(|error| SourceError::new(exchange_not_declared(exchange, &error)))?;
        }
        let arguments = table(&self.arguments())?;
        let options = QueueDeclareOptions {
            durable: self.durable,
            ..QueueDeclareOptions::default()
        };
        channel
            .queue_declare(name.clone(), options, arguments)
            .await
            .map_err(|error| SourceError::new(not_declared(queue, &error)))?;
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
                        ": create the exchange first, for example with `.exchange(name, ExchangeKind::Topic)`, or \
                         correct its name in `bind`"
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

    /// Describes the existing queue and exchanges that [`declare`](Self::declare) would fail on. Creates nothing.
    ///
    /// `rejection` is the server's error for this declaration of the queue.
    pub(super) async fn conflicts(
        &self,
        connection: &lapin::Connection,
        queue: &str,
        rejection: Option<&lapin::Error>,
    ) -> Result<Vec<String>, SourceError> {
        let is_conflict = |error: &&lapin::Error| {
            is_soft(error, &AMQPSoftError::PRECONDITIONFAILED)
                || is_soft(error, &AMQPSoftError::ACCESSREFUSED)
        };
        let of_queue = rejection.filter(is_conflict);
        let mut conflicts = Vec::from_iter(of_queue.map(|error| not_declared(queue, error)));
        for (exchange, kind) in &self.exchanges {
            let name = short(exchange).map_err(SourceError::new)?;
            // A rejected declaration closes the channel.
            let channel = connection.create_channel().await.map_err(|error| {
                SourceError::new(format!(
                    "the exchange `{exchange}` cannot be checked ({})",
                    reason(&error)
                ))
            })?;
            if declare_exchange(&channel, name.clone(), *kind, true)
                .await
                .is_ok()
            {
                let error = declare_exchange(&channel, name, *kind, false).await.err();
                let error = error.as_ref().filter(is_conflict);
                conflicts.extend(error.map(|error| exchange_not_declared(exchange, error)));
            }
        }
        Ok(conflicts)
    }
}

fn not_declared(queue: &str, error: &lapin::Error) -> String {
    let remedy = if is_soft(error, &AMQPSoftError::PRECONDITIONFAILED) {
        ": it exists with other settings, or its arguments conflict; change `declare` to match the queue, or use \
         a new queue, because settings cannot be edited"
    } else if is_soft(error, &AMQPSoftError::ACCESSREFUSED) {
        ": grant the `configure` permission, or remove the `declare` call"
    } else {
        ""
    };
    format!(
        "the queue `{queue}` cannot be declared ({}){remedy}",
        reason(error)
    )
}

fn exchange_not_declared(exchange: &str, error: &lapin::Error) -> String {
    format!(
        "the exchange `{exchange}` cannot be declared ({}): if another application owns it, remove the `exchange` \
         call and use only `bind`",
        reason(error)
    )
}

/// A `passive` declaration only checks that the exchange exists.
async fn declare_exchange(
    channel: &lapin::Channel,
    name: ShortString,
    kind: ExchangeKind,
    passive: bool,
) -> lapin::Result<()> {
    let kind = match kind {
        ExchangeKind::Topic => lapin::ExchangeKind::Topic,
        ExchangeKind::Direct => lapin::ExchangeKind::Direct,
        ExchangeKind::Fanout => lapin::ExchangeKind::Fanout,
    };
    let options = ExchangeDeclareOptions {
        passive,
        durable: true,
        ..ExchangeDeclareOptions::default()
    };
    channel
        .exchange_declare(name, kind, options, FieldTable::default())
        .await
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
