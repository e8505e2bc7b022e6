//! Runs the example on an SQS emulator, so that it needs no AWS account.

use async_trait::async_trait;
use aws_sdk_sqs::config::{Credentials, Region};
use aws_sdk_sqs::error::DisplayErrorContext;
use aws_sdk_sqs::types::QueueAttributeName;
use aws_sdk_sqs::{Client, Config};
use inbox_runtime::brokers::sqs::Sqs;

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

/// For real SQS, use `Client::new(&aws_config::load_from_env().await)`.
fn client() -> Result<Client, String> {
    let config = Config::builder()
        .behavior_version_latest()
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .credentials_provider(Credentials::new("test", "test", None, None, "example"))
        .region(Region::new("us-east-1"))
        .endpoint_url(environment("SQS_ENDPOINT", "http://localhost:4566")?);
    Ok(Client::from_conf(config.build()))
}

/// Creates the queue if it is missing, and returns its URL.
async fn make_queue(name: &str) -> Result<String, String> {
    let (client, name) = (client()?, name.replace('.', "-"));
    let request = client.create_queue().queue_name(&name);
    // The time after which a killed consumer's messages are redelivered. SQS's default is 30 seconds.
    let request = request.attributes(QueueAttributeName::VisibilityTimeout, "6");
    let made = request.send().await.map_err(DisplayErrorContext);
    let made = made.map_err(|error| format!("cannot create the queue `{name}`: {error}"))?;
    Ok(made.queue_url.unwrap_or_default())
}
