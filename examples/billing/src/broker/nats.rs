//! Runs the example on NATS JetStream.

use async_trait::async_trait;
use inbox_runtime::BoxError;
use inbox_runtime::brokers::nats::{ConsumerDeclaration, Nats};
use serde_json::json;

use super::common::{Broker, Builder, CONSUMER, works};
use crate::environment;

/// How long JetStream keeps a message. This must not exceed the inbox's retention.
const KEPT_FOR_HOURS: u64 = 24;

pub(super) struct OnNats;

#[async_trait(?Send)]
impl Broker for OnNats {
    async fn sources(&self, mut inbox: Builder, names: &[&str]) -> Result<Builder, String> {
        let url = nats_url()?;
        for &subject in names {
            let name = subject.replace('.', "-");
            let stream = Nats::new(url.as_str())
                .consumer(&name, CONSUMER)
                .declare(ConsumerDeclaration::new());
            works(&stream, "NATS_URL")?;
            make_stream(&url, &name, subject)
                .await
                .map_err(|error| format!("cannot create the stream `{name}`: {error}"))?;
            inbox = inbox.source(subject, stream);
        }
        Ok(inbox)
    }

    fn relay(&self, inbox: Builder) -> Result<Builder, String> {
        let broker = Nats::new(nats_url()?);
        works(&broker.consumer("any", CONSUMER), "NATS_URL")?;
        Ok(inbox.relay(broker.publisher()))
    }
}

fn nats_url() -> Result<String, String> {
    environment("NATS_URL", "nats://localhost:4222")
}

/// Creates a stream. In production, the server's operators would usually do this.
async fn make_stream(url: &str, name: &str, subject: &str) -> Result<(), BoxError> {
    let server: async_nats::ServerAddr = url.parse()?;
    let mut options = async_nats::ConnectOptions::new();
    // The client does not read credentials from the URL.
    if let (Some(user), Some(password)) = (server.username(), server.password()) {
        options = options.user_and_password(user.to_owned(), password.to_owned());
    }
    let client = options.connect(server).await?;
    let stream = json!({
        "name": name,
        "subjects": [subject],
        "retention": "limits",
        "storage": "file",
        "num_replicas": 1,
        "max_age": KEPT_FOR_HOURS * 3_600 * 1_000_000_000,
    });
    // Creating a stream again with the same settings succeeds.
    let subject = format!("$JS.API.STREAM.CREATE.{name}");
    let answer = client.request(subject, stream.to_string().into()).await?;
    let answer: serde_json::Value = serde_json::from_slice(&answer.payload)?;
    match answer.get("error") {
        Some(error) => Err(error.to_string().into()),
        None => Ok(()),
    }
}
