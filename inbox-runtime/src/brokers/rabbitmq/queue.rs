//! A queue as the server has it, and the settings that would lose messages.
//!
//! AMQP cannot ask for a queue's settings. But RabbitMQ refuses to declare an existing queue with others, and names the first
//! that differs: so a guess is corrected until it is accepted. Policies stay unseen.

use inbox_core::SourceError;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::FieldTable;
use lapin::{Channel, Connection};

use super::amqp::{is_soft, reason, short};
use super::declaration::{
    Argument, Arguments, DEAD_LETTER_EXCHANGE, DELIVERY_LIMIT, Declaration, QUEUE_TYPE, table,
};

/// More than a queue has settings.
const MAX_GUESSES: usize = 32;

#[derive(Debug)]
pub(super) struct Queue {
    name: String,
    pub(super) exists: bool,
    /// The server's last answer, if it did not tell all settings.
    refusal: Option<String>,
    options: QueueDeclareOptions,
    arguments: Arguments,
}

impl Queue {
    pub(super) fn guess(name: &str, declaration: &Declaration) -> Self {
        Self {
            name: name.to_owned(),
            exists: false,
            refusal: None,
            options: QueueDeclareOptions {
                durable: declaration.durable,
                ..QueueDeclareOptions::default()
            },
            arguments: declaration.arguments(),
        }
    }

    /// Changes nothing and takes no message. What the server does not tell stays as `expected`.
    pub(super) async fn inspect(
        connection: &Connection,
        name: &str,
        expected: &Declaration,
    ) -> Result<Self, SourceError> {
        let mut queue = Self::guess(name, expected);
        let name = short(name).map_err(SourceError::new)?;
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let mut channel = queue.channel(connection).await?;
        match channel
            .queue_declare(name.clone(), passive, FieldTable::default())
            .await
        {
            Ok(_) => queue.exists = true,
            Err(error) if is_soft(&error, &AMQPSoftError::NOTFOUND) => return Ok(queue),
            Err(error) => return Err(queue.unchecked(&error)),
        }
        for _ in 0..MAX_GUESSES {
            let declaring =
                channel.queue_declare(name.clone(), queue.options, table(&queue.arguments)?);
            let Err(error) = declaring.await else {
                return Ok(queue);
            };
            // A refusal closes the channel.
            channel = queue.channel(connection).await?;
            if queue.correct(&reason(&error)).is_none() {
                queue.refusal = Some(reason(&error));
                break;
            }
        }
        // A user who may only read still learns the kind. Every queue refuses this consumer: a stream for its lack of a
        // prefetch, the others for its offset.
        let offset = table(&[("x-stream-offset".to_owned(), "next".into())].into())?;
        let consuming =
            channel.basic_consume(name, "".into(), BasicConsumeOptions::default(), offset);
        if consuming
            .await
            .is_err_and(|error| reason(&error).contains("prefetch count is not set"))
        {
            queue
                .arguments
                .insert(QUEUE_TYPE.to_owned(), "stream".into());
        }
        Ok(queue)
    }

    async fn channel(&self, connection: &Connection) -> Result<Channel, SourceError> {
        connection
            .create_channel()
            .await
            .map_err(|error| self.unchecked(&error))
    }

    fn unchecked(&self, error: &lapin::Error) -> SourceError {
        SourceError::new(format!(
            "the queue `{}` cannot be checked ({})",
            self.name,
            reason(error)
        ))
    }

    /// Applies "inequivalent arg 'NAME' for queue ..: received .. but current is ..". `None` if that teaches nothing.
    fn correct(&mut self, refusal: &str) -> Option<()> {
        let (_, rest) = refusal.split_once("inequivalent arg '")?;
        let (setting, rest) = rest.split_once('\'')?;
        match (setting, current_value(rest)) {
            ("durable", _) => self.options.durable ^= true,
            ("auto_delete", _) => self.options.auto_delete ^= true,
            (_, Some(value)) => drop(self.arguments.insert(setting.to_owned(), value)),
            (_, None) => drop(self.arguments.remove(setting)?),
        }
        Some(())
    }

    /// Its own `x-delivery-limit`. A negative one is none, from RabbitMQ 4 on.
    pub(super) fn delivery_limit(&self) -> Option<i64> {
        match self.arguments.get(DELIVERY_LIMIT) {
            Some(Argument::Number(limit @ 0..)) => Some(*limit),
            _ => None,
        }
    }

    pub(super) fn has_dead_letter_exchange(&self) -> bool {
        self.arguments.contains_key(DEAD_LETTER_EXCHANGE)
    }

    /// Why an inbox would lose its messages merely by reconnecting.
    pub(super) fn problem(&self) -> Option<String> {
        let name = &self.name;
        if self.arguments.get(QUEUE_TYPE) == Some(&"stream".into()) {
            return Some(format!(
                "the RabbitMQ queue `{name}` is a stream, which does not remember what was acked, so each new connection \
                 would skip messages: bind a quorum queue to the same exchange and consume that"
            ));
        }
        self.options.auto_delete.then(|| {
            format!(
                "the RabbitMQ queue `{name}` is deleted with its messages whenever its last consumer disconnects \
                 (`auto_delete`): make it without"
            )
        })
    }

    /// What may lose messages and is not refused.
    pub(super) fn warnings(&self) -> Vec<String> {
        let (name, mut warnings) = (&self.name, Vec::new());
        if let Some(refusal) = &self.refusal {
            warnings.push(format!(
                "the settings of the queue `{name}` cannot be checked ({refusal}), which takes the permission `configure` \
                 and a name short enough for the server's answers: see to it that it is durable, not `auto_delete`, and has \
                 no low delivery limit"
            ));
        }
        let settings = self.lossy_settings();
        if !settings.is_empty() {
            warnings.push(format!(
                "the queue `{name}` can drop messages before they are processed, by {settings:?}: make it durable and \
                 without `x-expires`, and give its limits a dead letter exchange"
            ));
        }
        warnings
    }

    /// The settings by which the queue's owner lets it drop messages that were not processed.
    fn lossy_settings(&self) -> Vec<&str> {
        let drops = !self.has_dead_letter_exchange();
        let overflow = self.arguments.get("x-overflow");
        let drops_head = drops && overflow.is_none_or(|how| *how == "drop-head".into());
        let names = self.arguments.keys().map(String::as_str);
        names
            .filter(|name| match *name {
                "x-expires" => true,
                "x-message-ttl" => drops,
                "x-max-length" | "x-max-length-bytes" => drops_head,
                _ => false,
            })
            .chain((!self.options.durable).then_some("durable"))
            .collect()
    }
}

/// `None` if the argument is not set, or if the server cut its text off at 255 bytes.
fn current_value(refusal: &str) -> Option<Argument> {
    let (_, current) = refusal.rsplit_once(" but current is ")?;
    let quoted = current.strip_prefix("the value ").unwrap_or(current);
    let value = quoted.strip_prefix('\'')?.strip_suffix('\'')?;
    Some(match value.rsplit_once("' of type '") {
        Some((text, "longstr")) => text.into(),
        Some((switch, "bool")) => (switch == "true").into(),
        Some((number, _)) => number.parse::<i64>().ok()?.into(),
        None => value
            .parse()
            .map_or_else(|_| value.into(), Argument::Number),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::rabbitmq::declaration::QueueKind;

    #[test]
    fn settings_that_drop_waiting_messages_are_named() {
        let plain = || Declaration::new(QueueKind::Classic);
        let bounded = || {
            plain()
                .argument("x-max-length", 9)
                .argument("x-message-ttl", 9)
        };
        for (declaration, named) in [
            (bounded(), &["x-max-length", "x-message-ttl"][..]),
            (
                bounded().argument("x-overflow", "reject-publish"),
                &["x-message-ttl"],
            ),
            (bounded().dead_letter_exchange("dead"), &[]),
            (
                plain().argument("x-expires", 9).durable(false),
                &["x-expires", "durable"],
            ),
        ] {
            assert_eq!(Queue::guess("q", &declaration).lossy_settings(), named);
        }
    }
}
