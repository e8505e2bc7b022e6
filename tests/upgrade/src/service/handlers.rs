//! The handlers. They cannot be generic, so a macro defines them for each database.

macro_rules! handlers {
    ($module:ident, $db:ty, $values:literal) => {
        pub(super) mod $module {
            use std::time::Duration;

            use inbox_runtime::extract::Attempt;
            use inbox_runtime::{HandlerError, InboxBuilder, State, Steps, Tx, inbox_handler};

            use crate::message::{Consumer, Message};
            use crate::service::behavior::{Replica, announce_effect};

            type Db = $db;
            type Outcome = Result<(), HandlerError>;

            pub(in crate::service) fn on(builder: InboxBuilder<Db>) -> InboxBuilder<Db> {
                builder
                    .register(inline::handler())
                    .register(inline_ordered::handler())
                    .register(stored::handler())
                    .register(stored_ordered::handler())
                    .register(with_steps::handler())
                    .register(outbox::handler())
                    .register(receipts::handler())
            }

            handlers!(@plain inline, "inline");
            handlers!(@plain inline_ordered, "inline_ordered", order_by = "payload:/key");
            handlers!(@plain stored, "stored", mode = "stored");
            handlers!(@plain stored_ordered, "stored_ordered", mode = "stored", order_by = "payload:/key");

            #[inbox_handler(consumer = "steps", from = "steps")]
            async fn with_steps(
                message: Message,
                steps: Steps<Db>,
                State(replica): State<Replica>,
                Attempt(attempt): Attempt,
            ) -> Outcome {
                replica.step(&steps, "first", message, Ok(())).await?;
                replica.step(&steps, "second", message, replica.admit(message, attempt)).await?;
                let mut tx = steps.begin().await;
                apply(message, &mut tx, &replica).await
            }

            #[inbox_handler(consumer = "outbox", from = "outbox")]
            async fn outbox(message: Message, tx: &mut Tx<Db>, State(replica): State<Replica>) -> Outcome {
                let receipt = Message { consumer: Consumer::Receipts, ..message };
                let destination = replica.destination(message);
                // Held receipts have their own keys, so that the others keep both relays busy.
                let key = format!("{destination}-{}", message.key);
                let delay = Duration::from_secs(message.failures.into());
                tx.publish(&destination, &receipt).key(key).delay(delay).await?;
                apply(message, tx, &replica).await
            }

            #[inbox_handler(consumer = "receipts", from = "receipts")]
            async fn receipts(message: Message, tx: &mut Tx<Db>, State(replica): State<Replica>) -> Outcome {
                apply(message, tx, &replica).await
            }

            /// Writes the business row.
            async fn apply(message: Message, tx: &mut Tx<Db>, replica: &Replica) -> Outcome {
                sqlx::query(concat!("INSERT INTO effects (number, consumer, version) VALUES ", $values))
                    .bind(i64::from(message.number))
                    .bind(message.consumer.name())
                    .bind(replica.version.to_string())
                    .execute(tx)
                    .await?;
                announce_effect();
                Ok(())
            }
        }
    };
    (@plain $function:ident, $name:tt $($options:tt)*) => {
        #[inbox_handler(consumer = $name, from = $name $($options)*)]
        async fn $function(
            message: Message,
            tx: &mut Tx<Db>,
            State(replica): State<Replica>,
            Attempt(attempt): Attempt,
        ) -> Outcome {
            replica.admit(message, attempt)?;
            apply(message, tx, &replica).await
        }
    };
}

handlers!(postgres, sqlx::Postgres, "($1, $2, $3)");
handlers!(mysql, sqlx::MySql, "(?, ?, ?)");
handlers!(sqlite, sqlx::Sqlite, "(?, ?, ?)");
