//! The errors of anyhow and eyre keep their meaning wherever an application can return them.

use std::time::Duration;

use inbox_guarantees::TestDatabase as _;
use inbox_runtime::handler::{ErrorAction, FailedMessage, HandlerFn};
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::{
    Batch, BoxError, Envelope, HandlerError, Outcome, Place, SourceConfig, Steps, Tx, inbox_handler,
};
use sqlx::Sqlite;

const HOUR: Duration = Duration::from_hours(1);

#[derive(Debug, thiserror::Error)]
#[error("the account is closed")]
struct Closed;

/// Runs a message whose payload says how to fail, and returns its outcome and its counted attempts.
async fn run(handler: HandlerFn<Sqlite>, hows: &[&str]) -> Vec<(Outcome, i64)> {
    let sandbox = Sqlite::fresh(2).await;
    let builder = sandbox.builder().register(handler);
    let builder = builder.classify(|_: &Closed| ErrorAction::Reject);
    let (inbox, mut ended) = (builder.build().await.unwrap(), Vec::new());
    for &how in hows {
        let message = Envelope::json(how).unwrap().id(how);
        let outcome = match inbox.process(message).await.unwrap() {
            // The retry policy's delays are random.
            Outcome::Retry(delay) if delay != HOUR => Outcome::Retry(Duration::ZERO),
            outcome => outcome,
        };
        ended.push((outcome, sandbox.attempts(how).await));
    }
    ended
}

macro_rules! with_library {
    ($library:ident, $Error:ident, $context:ident) => {
        mod $library {
            use ::$library::{Result, bail, $Error as Error, $library as error};

            use super::*;

            fn fail(how: &str) -> Result<()> {
                match how {
                    "classified" => Err(Closed)?,
                    "boxed" => Err(error!(BoxError::from(Closed))),
                    "in a context" => Err(Error::new(Closed).$context("charging")),
                    "rejected" => bail!(HandlerError::reject("no")),
                    "postponed" => {
                        Err(Error::from(HandlerError::postpone(HOUR, "early")).$context("charging"))
                    }
                    "outage" => Err(sqlx::Error::PoolTimedOut)?,
                    _ => bail!("something else"),
                }
            }

            #[inbox_handler(consumer = "billing")]
            async fn single(how: String, _tx: &mut Tx<Sqlite>) -> Result<()> {
                fail(&how)
            }

            #[inbox_handler(consumer = "billing", batch(max = 2))]
            async fn batch(hows: Batch<String>, _tx: &mut Tx<Sqlite>) -> Result<()> {
                hows.iter().try_for_each(|how| fail(how))
            }

            #[inbox_handler(consumer = "billing")]
            async fn in_step(how: String, steps: Steps<Sqlite>) -> Result<()> {
                steps.run("call", async |_| fail(&how)).await
            }

            async fn passes_on(call: HandlerCall<'_, Sqlite>) -> Result<Handled<'_, Sqlite>> {
                Ok(call.run().await?)
            }

            async fn fails_itself(
                mut call: HandlerCall<'_, Sqlite>,
            ) -> Result<Handled<'_, Sqlite>> {
                fail(call.common(|message| message.id().as_str())?)?;
                bail!(HandlerError::reject("unreachable"))
            }

            #[tokio::test]
            async fn handlers_steps_and_middleware_decide_what_happens_to_the_message() {
                let (hows, expected): (Vec<_>, Vec<_>) = [
                    ("classified", (Outcome::DeadLettered, 1)),
                    ("boxed", (Outcome::DeadLettered, 1)),
                    ("in a context", (Outcome::DeadLettered, 1)),
                    ("rejected", (Outcome::DeadLettered, 1)),
                    ("postponed", (Outcome::Retry(HOUR), 0)),
                    ("other", (Outcome::Retry(Duration::ZERO), 1)),
                    ("outage", (Outcome::Retry(Duration::ZERO), 0)),
                ]
                .into_iter()
                .unzip();
                for (place, handler) in [
                    ("handler", single::handler()),
                    ("batch", batch::handler()),
                    ("step", in_step::handler()),
                    ("inside middleware", single::handler().middleware(passes_on)),
                    ("middleware", single::handler().middleware(fails_itself)),
                ] {
                    assert_eq!(run(handler, &hows).await, expected, "{place}");
                }
            }

            async fn hook(_: FailedMessage<'_>, _tx: &mut Tx<Sqlite>) -> Result<()> {
                Err(error!("no mail server").$context("notifying"))
            }

            async fn transform(envelope: Envelope) -> Result<Envelope> {
                if envelope.id.as_deref() == Some("transform") {
                    fail("classified")?;
                }
                Ok(envelope)
            }

            #[tokio::test]
            async fn dead_letters_keep_their_reason_and_their_text() {
                let sandbox = Sqlite::fresh(2).await;
                let source = SourceConfig::without_broker()
                    .id(Place::IdProperty)
                    .transform(|envelope| async { Ok(transform(envelope).await?) });
                let builder = sandbox
                    .builder()
                    .source("orders", source)
                    .circuit_breaker(None)
                    .register(
                        single::handler()
                            .middleware(passes_on)
                            .dead_letter_hook(hook),
                    )
                    .classify(|_: &Closed| ErrorAction::Reject);
                let inbox = builder.build().await.unwrap();
                for (id, payload) in [
                    ("hook", "\"in a context\""),
                    ("number", "7"),
                    ("transform", "7"),
                ] {
                    let request = inbox_guarantees::from_orders(Envelope::new(payload).id(id));
                    assert_eq!(
                        inbox.process(request).await,
                        Ok(Outcome::DeadLettered),
                        "{id}"
                    );
                }
                assert_eq!(
                    sandbox.dead_letters().await[..2],
                    ["rejected", "undecodable"]
                );
                let texts = sandbox.dead_letter_texts().await;
                assert!(
                    texts[0].contains("charging: the account is closed"),
                    "{texts:?}"
                );
                assert!(texts[0].contains("notifying: no mail server"), "{texts:?}");
                assert!(
                    texts[2].ends_with("rejected the message: the account is closed"),
                    "{texts:?}"
                );
            }
        }
    };
}

with_library!(anyhow, Error, context);
with_library!(eyre, Report, wrap_err);

#[inbox_handler(consumer = "billing")]
async fn boxes(how: String, _tx: &mut Tx<Sqlite>) -> Result<(), BoxError> {
    match &*how {
        "classified" => Err(Closed)?,
        _ => Err(::eyre::eyre!(HandlerError::reject("no")))?,
    }
}

async fn boxes_again(call: HandlerCall<'_, Sqlite>) -> Result<Handled<'_, Sqlite>, BoxError> {
    Ok(call.run().await.map_err(HandlerError::into_error)?)
}

#[tokio::test]
async fn a_boxed_error_keeps_its_type_and_its_rejection() {
    let handler = boxes::handler().middleware(boxes_again);
    let ended = run(handler, &["classified", "rejected"]).await;
    assert_eq!(ended, vec![(Outcome::DeadLettered, 1); 2]);
}
