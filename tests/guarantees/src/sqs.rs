//! Queues on the SQS emulator, and a proxy that simulates faults of the real service.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_sdk_sqs::config::{Builder, Credentials, Region};
use aws_sdk_sqs::types::QueueAttributeName;
use aws_sdk_sqs::{Client, Config};
use axum::http::{HeaderMap, StatusCode};
use inbox_runtime::Envelope;
use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::sqs::{Sqs, SqsSource};
use serde_json::Value;
use tokio::net::TcpListener;

use crate::environment::{environment, unique};
use crate::http;
use crate::waiting::eventually;

/// Returns the client configuration for the emulator, or for a proxy in front of it.
#[must_use]
pub fn config(endpoint: &str) -> Builder {
    Config::builder()
        .behavior_version_latest()
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .credentials_provider(Credentials::new("test", "test", None, None, "tests"))
        .region(Region::new("us-east-1"))
        .endpoint_url(endpoint)
}

/// The queue of one test.
#[derive(Debug)]
pub struct TestQueue {
    /// The queue's URL.
    pub url: String,
    /// The queue's ARN.
    pub arn: String,
    /// A client for the queue's server.
    pub client: Client,
    endpoint: String,
}

impl TestQueue {
    /// Creates a queue on the shared server.
    pub async fn new(attributes: &[(&str, &str)]) -> Self {
        Self::on(&environment("SQS_ENDPOINT"), attributes).await
    }

    /// Creates a queue on the server at `endpoint`.
    pub async fn on(endpoint: &str, attributes: &[(&str, &str)]) -> Self {
        let is_fifo = attributes.contains(&("FifoQueue", "true"));
        let name = unique("orders") + if is_fifo { ".fifo" } else { "" };
        let queue = Self::at(&format!("{endpoint}/000000000000/{name}"));
        let mut request = queue.client.create_queue().queue_name(name);
        for &(name, value) in attributes {
            request = request.attributes(name.into(), value);
        }
        request.send().await.unwrap();
        queue
    }

    /// Connects to an existing queue.
    #[must_use]
    pub fn at(url: &str) -> Self {
        let (endpoint, name) = url.split_once("/000000000000/").unwrap();
        Self {
            url: url.to_owned(),
            arn: format!("arn:aws:sqs:us-east-1:000000000000:{name}"),
            client: Client::from_conf(config(endpoint).build()),
            endpoint: endpoint.to_owned(),
        }
    }

    /// Returns a source with a new client, because connections die with the runtime that opened them.
    #[must_use]
    pub fn source(&self) -> SqsSource {
        self.source_with(config(&self.endpoint))
    }

    /// Returns a source with short polls, because the emulator keeps serving the polls of a killed process.
    #[must_use]
    pub fn source_with(&self, config: Builder) -> SqsSource {
        let sqs = Sqs::new(Client::from_conf(config.build()));
        sqs.queue(&self.url).wait_time(Duration::from_secs(1))
    }

    /// Publishes messages in order.
    pub async fn publish(&self, messages: &[Envelope]) {
        let publisher = Sqs::new(self.client.clone()).publisher();
        for batch in messages.chunks(10) {
            for answer in publisher.publish_all(&self.url, batch).await {
                answer.unwrap();
            }
        }
    }

    /// Counts the messages in the queue, including invisible ones.
    pub async fn left(&self) -> u64 {
        let request = self.client.get_queue_attributes().queue_url(&self.url);
        let request = request
            .attribute_names(QueueAttributeName::ApproximateNumberOfMessages)
            .attribute_names(QueueAttributeName::ApproximateNumberOfMessagesNotVisible);
        let counts = request.send().await.unwrap().attributes.unwrap();
        counts.values().map(|n| n.parse::<u64>().unwrap()).sum()
    }

    /// Waits until everything is deleted.
    pub async fn until_empty(&self) {
        eventually("an empty queue", || async { self.left().await == 0 }).await;
    }
}

/// A request on its way to the shared server.
#[derive(Debug, Clone)]
pub struct Call {
    /// The action, such as `ReceiveMessage`.
    pub action: String,
    /// The number of earlier requests with the same action.
    pub earlier: usize,
    /// The request's parameters.
    pub body: Value,
}

impl Call {
    /// Forwards the request and returns the server's response.
    pub async fn forward(&self) -> Value {
        let target = format!("AmazonSQS.{}", self.action);
        let headers = [
            ("x-amz-target", &*target),
            ("content-type", "application/x-amz-json-1.0"),
        ];
        let (client, url) = (http::Client::default(), environment("SQS_ENDPOINT"));
        let response = client.post(&url, &headers, self.body.to_string()).await;
        response.text().parse().unwrap()
    }
}

/// A proxy whose responses a test controls. It stops with the test's runtime.
#[derive(Debug)]
pub struct Meddler {
    endpoint: String,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Meddler {
    /// Starts the proxy. A response with a `__type` member is sent as an error.
    pub async fn start<F: Future<Output = Value> + Send + 'static>(
        answer: impl Fn(Call) -> F + Clone + Send + Sync + 'static,
    ) -> Self {
        let calls = Arc::<Mutex<Vec<Call>>>::default();
        let seen = Arc::clone(&calls);
        let serve = move |headers: HeaderMap, body: String| {
            let action = headers["x-amz-target"]
                .to_str()
                .unwrap()
                .replace("AmazonSQS.", "");
            let mut seen = seen.lock().unwrap();
            let call = Call {
                earlier: seen.iter().filter(|call| call.action == action).count(),
                action,
                body: body.parse().unwrap(),
            };
            seen.push(call.clone());
            let answer = answer(call);
            async {
                let answer = answer.await;
                let status = answer
                    .get("__type")
                    .map_or(StatusCode::OK, |_| StatusCode::BAD_REQUEST);
                (status, answer.to_string())
            }
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(serve)).into_future());
        Self { endpoint, calls }
    }

    /// Returns the configuration for a client that uses this proxy.
    #[must_use]
    pub fn config(&self) -> Builder {
        config(&self.endpoint)
    }

    /// Returns the entries of each request with this action so far.
    #[must_use]
    pub fn batches(&self, action: &str) -> Vec<Vec<Value>> {
        let calls = self.calls.lock().unwrap();
        let calls = calls.iter().filter(|call| call.action == action);
        calls
            .map(|call| call.body["Entries"].as_array().cloned().unwrap_or_default())
            .collect()
    }
}
