//! Runs the example without a broker. The relay posts signed requests, and a 2xx response confirms each one.

use std::cell::Cell;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use inbox_runtime::brokers::webhooks::{StandardWebhooks, Webhook};
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::{BoxError, Envelope, Place, SourceConfig, shutdown_signal};
use sha2::Sha256;
use tokio::net::TcpListener;

use super::common::{Broker, Builder, works};
use crate::environment;

const TYPE_HEADER: &str = "webhook-type";

#[derive(Default)]
pub(super) struct OnWebhooks {
    server: Cell<Option<(TcpListener, Router)>>,
}

#[async_trait(?Send)]
impl Broker for OnWebhooks {
    async fn sources(&self, mut inbox: Builder, names: &[&str]) -> Result<Builder, String> {
        let (address, mut router) = (address()?, Router::new());
        for &name in names {
            let hook = Webhook::new(format!("/{name}"), StandardWebhooks::new(secret()?))
                .keep_header(TYPE_HEADER);
            works(&hook, "WEBHOOK_SECRET")?;
            router = router.merge(hook.router());
            let source = SourceConfig::new(hook)
                .message_type(Place::header(TYPE_HEADER))
                .redelivery_window(Duration::from_hours(24));
            inbox = inbox.source(name, source);
        }
        let listener = TcpListener::bind(&address)
            .await
            .map_err(|error| format!("WEBHOOK_ADDRESS: cannot listen at `{address}`: {error}"))?;
        self.server.set(Some((listener, router)));
        Ok(inbox)
    }

    fn relay(&self, inbox: Builder) -> Result<Builder, String> {
        let key = BASE64_STANDARD
            .decode(secret()?.trim_start_matches("whsec_"))
            .map_err(|_| "WEBHOOK_SECRET must be `whsec_` followed by base64")?;
        let client = Client::builder(TokioExecutor::new()).build_http();
        Ok(inbox.relay(Sender { client, key }))
    }

    async fn destination(&self, name: &str) -> Result<String, String> {
        Ok(format!("http://{}/{name}", address()?))
    }

    /// The server stops first, so that the inbox can still process its last requests.
    async fn serve(&self) {
        let server = self.server.take().map(|(listener, router)| {
            let server = axum::serve(listener, router).with_graceful_shutdown(shutdown_signal());
            tokio::spawn(server.into_future())
        });
        shutdown_signal().await;
        if let Some(server) = server {
            // Without a limit, a client that has stalled would hold up the shutdown forever.
            let _ = tokio::time::timeout(Duration::from_secs(5), server).await;
        }
    }
}

fn address() -> Result<String, String> {
    environment("WEBHOOK_ADDRESS", "127.0.0.1:8080")
}

fn secret() -> Result<String, String> {
    environment("WEBHOOK_SECRET", "whsec_$(openssl rand -base64 24)")
}

/// The sender's side, as specified by <https://www.standardwebhooks.com>.
struct Sender {
    client: Client<HttpConnector, Body>,
    key: Vec<u8>,
}

impl Sender {
    async fn post(&self, url: &str, envelope: &Envelope) -> Result<(), BoxError> {
        let id = envelope.id.as_deref().unwrap_or_default();
        let message_type = envelope.message_type.as_deref().unwrap_or_default();
        let now = UNIX_EPOCH.elapsed()?.as_secs();
        let mac = Hmac::<Sha256>::new_from_slice(&self.key)?
            .chain_update(format!("{id}.{now}."))
            .chain_update(&envelope.payload);
        let signature = BASE64_STANDARD.encode(mac.finalize().into_bytes());
        let request = Request::post(url)
            .header("webhook-id", id)
            .header("webhook-timestamp", now)
            .header("webhook-signature", format!("v1,{signature}"))
            .header(TYPE_HEADER, message_type)
            .body(envelope.payload.clone().into())?;
        match self.client.request(request).await?.status() {
            status if status.is_success() => Ok(()),
            status => Err(status.to_string().into()),
        }
    }
}

#[async_trait]
impl Publisher for Sender {
    async fn publish(&self, url: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let posted = self.post(url, envelope).await;
        posted.map_err(|source| PublishError::Failed {
            destination: url.to_owned(),
            source,
        })
    }
}
