//! The messages in a queue of an emulator of SQS, so that the example needs no account.

use async_trait::async_trait;
use aws_sdk_sqs::config::{Credentials, Region};
use aws_sdk_sqs::error::DisplayErrorContext;
use aws_sdk_sqs::types::QueueAttributeName;
use aws_sdk_sqs::{Client, Config};
use inbox_runtime::brokers::Sqs;

use super::common::{Broker, Builder};
use crate::environment;

pub(super) struct OnSqs;

#[async_trait(?Send)]
impl Broker for OnSqs {
    async fn sources(&self, mut inbox: Builder, names: &[&str]) -> Result<Builder, String> {
        for &name in names {
            inbox = inbox.source(name, Sqs::new(client()?).queue(make_queue(name).await?));
        }
        Ok(inbox)
    }

    fn relay(&self, inbox: Builder) -> Result<Builder, String> {
        Ok(inbox.relay(Sqs::new(client()?).publisher()))
    }

    async fn destination(&self, name: &str) -> Result<String, String> {
        make_queue(name).await
    }
}

/// For AWS itself this is `Client::new(&aws_config::load_from_env().await)`.
fn client() -> Result<Client, String> {
    let config = Config::builder()
        .behavior_version_latest()
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .credentials_provider(Credentials::new("test", "test", None, None, "example"))
        .region(Region::new("us-east-1"))
        .endpoint_url(environment("SQS_ENDPOINT", "http://localhost:4566")?);
    Ok(Client::from_conf(config.build()))
}

/// Also returns the URL of one that exists.
async fn make_queue(name: &str) -> Result<String, String> {
    let (client, name) = (client()?, name.replace('.', "-"));
    let request = client.create_queue().queue_name(&name);
    // So soon the messages of a consumer that was killed come again; SQS's own default is 30 s.
    let request = request.attributes(QueueAttributeName::VisibilityTimeout, "6");
    let made = request.send().await.map_err(DisplayErrorContext);
    let made = made.map_err(|error| format!("the queue `{name}` was not made: {error}"))?;
    Ok(made.queue_url.unwrap_or_default())
}
