//! Webhooks. The broker's role is played by a sender that signs requests and retries until it gets a 2xx.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::middleware::from_fn_with_state;
use axum::routing::post;
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper_util::client::legacy;
use inbox_conformance::{Ability, Rig, Setup, suite};
use inbox_guarantees::http::{Client, Response};
use inbox_guarantees::unique;
use inbox_runtime::brokers::webhooks::{HmacHeader, Scheme, SignatureError, Webhook};
use inbox_runtime::{BoxError, Envelope};
use sha2::Sha256;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

use crate::faults::{FAULT, falsify};

const SECRET: &str = "known to both ends, and to nobody else";

/// A scheme whose type is in the header `x-type`.
struct Typed(HmacHeader);

impl Scheme for Typed {
    fn verify(&self, request: &Parts, body: &[u8]) -> Result<(), SignatureError> {
        self.0.verify(request, body)
    }

    fn describe(&self, request: &Parts, envelope: &mut Envelope) {
        let value = request.headers.get("x-type");
        envelope.message_type = value.and_then(|it| it.to_str().ok()).map(str::to_owned);
    }
}

/// The sender's concurrency, which is more than any case leaves unsettled.
const IN_FLIGHT: usize = 64;

/// The retry delay if the response specifies none.
const PAUSE: Duration = Duration::from_millis(50);

suite!(Webhooks<60>);

/// An endpoint and its sender, with a timeout of `SECONDS`.
pub(crate) struct Webhooks<const SECONDS: u64> {
    hook: Webhook,
    sender: Arc<Sender>,
}

#[async_trait]
impl<const SECONDS: u64> Rig for Webhooks<SECONDS> {
    type Source = Webhook;

    const TIMEOUT: Duration = Duration::from_secs(SECONDS);

    fn lacks(ability: Ability) -> Option<&'static str> {
        match ability {
            Ability::Trim | Ability::TrimPending => {
                Some("the broker has no positions that could prove a loss")
            }
            Ability::History => Some("the broker keeps no acked messages"),
            Ability::ShortWindow => {
                Some("a sender that loses patience hangs up, which is a cut connection")
            }
            _ => None,
        }
    }

    async fn fresh(_: Setup) -> Result<Self, BoxError> {
        // Another test may get the port of a killed process, but not its path.
        let path = unique("/orders");
        // This scheme does not sign the id, so a request without one reaches the runtime.
        let hook = Webhook::new(&path, Typed(HmacHeader::new("x-signature", SECRET)))
            .keep_header("x-umlaut")
            .deadline(Duration::from_secs(300));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}{path}", listener.local_addr()?);
        let sender = Arc::new(Sender::to(url));
        let router = Router::new()
            .route(&format!("{path}/join"), post(join))
            .with_state(Arc::clone(&sender))
            .merge(hook.router())
            .layer(from_fn_with_state(FAULT.get(), falsify));
        tokio::spawn(axum::serve(listener, router).into_future());
        Ok(Self { hook, sender })
    }

    fn source(&self) -> Webhook {
        self.hook.clone()
    }

    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        for message in messages {
            self.sender.left.fetch_add(1, Ordering::SeqCst);
            tokio::spawn(Arc::clone(&self.sender).deliver(message.clone()));
        }
        Ok(())
    }

    async fn left(&self) -> Result<u64, BoxError> {
        Ok(self.sender.left.load(Ordering::SeqCst))
    }

    async fn cut(&self) -> Result<(), BoxError> {
        self.sender.is_up.send_modify(|_| {});
        Ok(())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.sender.is_up.send_replace(false);
        Ok(())
    }

    async fn crash(&self) -> Result<(), BoxError> {
        self.stop().await
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.sender.is_up.send_replace(true);
        Ok(())
    }

    fn address(&self) -> String {
        format!("{}/join", self.sender.home)
    }

    async fn attach(address: &str) -> Result<Self, BoxError> {
        let rig = Self::fresh(Setup::Shared).await?;
        let Sender { client, home, .. } = &*rig.sender;
        client.post(address, &[], home.clone()).await;
        Ok(rig)
    }
}

/// Adds another process to the load balancer.
async fn join(State(sender): State<Arc<Sender>>, url: String) {
    sender.processes.lock().unwrap().push_back(url);
}

/// A sender, and the load balancer in front of the application.
struct Sender {
    client: Client,
    /// The endpoint in this process, which is used if there are no others.
    home: String,
    /// The endpoints in other processes, which take turns.
    processes: Mutex<VecDeque<String>>,
    /// Each write aborts the requests in flight.
    is_up: watch::Sender<bool>,
    in_flight: Semaphore,
    left: AtomicU64,
}

impl Sender {
    fn to(home: String) -> Self {
        Self {
            client: Client::default(),
            home,
            processes: Mutex::default(),
            is_up: watch::Sender::new(true),
            in_flight: Semaphore::new(IN_FLIGHT),
            left: AtomicU64::new(0),
        }
    }

    async fn deliver(self: Arc<Self>, message: Envelope) {
        let _place = self.in_flight.acquire().await;
        loop {
            let pause = match self.try_once(&message).await {
                Some(response) if (200..300).contains(&response.status) => break,
                Some(response) => retry_after(&response).unwrap_or(PAUSE),
                None => PAUSE,
            };
            tokio::time::sleep(pause).await;
        }
        self.left.fetch_sub(1, Ordering::SeqCst);
    }

    async fn try_once(&self, message: &Envelope) -> Option<Response> {
        let mut is_up = self.is_up.subscribe();
        is_up.wait_for(|is_up| *is_up).await.unwrap();
        let url = self.next_url();
        let response = tokio::select! {
            response = self.client.send(signed(&url, message)) => response,
            _ = is_up.changed() => return None,
        };
        let is_dead = match &response {
            Ok(response) => response.status == 404,
            Err(error) => error.downcast_ref().is_some_and(legacy::Error::is_connect),
        };
        if is_dead {
            self.processes.lock().unwrap().retain(|other| *other != url);
        }
        response.ok()
    }

    fn next_url(&self) -> String {
        let mut processes = self.processes.lock().unwrap();
        let Some(url) = processes.pop_front() else {
            return self.home.clone();
        };
        processes.push_back(url.clone());
        url
    }
}

fn retry_after(response: &Response) -> Option<Duration> {
    let seconds = response.header("retry-after")?.parse().unwrap();
    Some(Duration::from_secs(seconds))
}

fn signed(url: &str, message: &Envelope) -> Request {
    let mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).unwrap();
    let signature = mac.chain_update(&message.payload).finalize().into_bytes();
    let mut request = Request::post(url).header("x-signature", hex::encode(signature));
    if let Some(id) = &message.id {
        request = request.header("webhook-id", id.as_bytes());
    }
    if let Some(message_type) = &message.message_type {
        request = request.header("x-type", message_type);
    }
    for (name, value) in message.headers.iter() {
        request = request.header(name, value);
    }
    request.body(Body::from(message.payload.clone())).unwrap()
}
