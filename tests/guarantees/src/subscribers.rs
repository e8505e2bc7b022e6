//! Builds that differ in their subscriptions, without a function for each.

use std::marker::PhantomData;
use std::time::Duration;

use inbox_runtime::__internal::{CallError, Handler, HandlerFuture, HandlerSpec, Hooks, Mode};
use inbox_runtime::adapter::IntoSourceConfig;
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, Place, Tx};

use crate::{BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, eventually};

static ACCOUNT: Place = Place::payload("/account");

/// Returns a handler for these types, or for all if there are none.
#[must_use]
pub fn subscriber(consumer: &'static str, types: &'static [&'static str]) -> HandlerSpec {
    let name = format!("{consumer}({})", types.join(", "));
    HandlerSpec::new(consumer, name.leak()).on(types)
}

/// Like [`subscriber`], for a handler that keeps the order of each account.
#[must_use]
pub fn ordered(consumer: &'static str, types: &'static [&'static str]) -> HandlerSpec {
    subscriber(consumer, types).order_by(&ACCOUNT)
}

/// Like [`ordered`], in stored mode.
#[must_use]
pub fn stored(consumer: &'static str, types: &'static [&'static str]) -> HandlerSpec {
    ordered(consumer, types).mode(Mode::Stored)
}

/// Returns a message with the id `m-NUMBER`, for the one account that these tests have.
#[must_use]
pub fn numbered(number: usize, message_type: &str) -> Envelope {
    let message = Envelope::new(r#"{"account":"acc-1"}"#).id(format!("m-{number}"));
    message.message_type(message_type)
}

/// Returns the ids of [`numbered`] messages.
pub fn ids(numbers: impl IntoIterator<Item = usize>) -> Vec<String> {
    numbers.into_iter().map(|it| format!("m-{it}")).collect()
}

impl<Db: TestDatabase> Sandbox<Db> {
    /// Returns a builder with its own pool and the source `orders`. Each handler writes the message's id to the ledger,
    /// under the name of its consumer.
    pub fn build_with(
        &self,
        source: impl IntoSourceConfig,
        handlers: impl IntoIterator<Item = HandlerSpec>,
    ) -> InboxBuilder<Db> {
        let builder = inbox_runtime::Inbox::builder(self.lazy_pool(10)).source("orders", source);
        let builder = builder
            .fast_polls()
            .report_interval(Duration::from_millis(200));
        let register =
            |builder: InboxBuilder<Db>, spec| builder.register(Booking::<Db>(spec, PhantomData));
        handlers.into_iter().fold(builder, register)
    }

    /// Starts such a build, and waits until it is ready.
    pub async fn deploy(
        &self,
        source: impl IntoSourceConfig,
        handlers: impl IntoIterator<Item = HandlerSpec>,
    ) -> Running {
        let running = self.build_with(source, handlers).start().await;
        running.until_ready().await;
        running
    }

    /// Returns the ids that a consumer of such a build has run, oldest first.
    pub async fn run_by(&self, consumer: &str) -> Vec<String> {
        self.texts(&format!(
            "SELECT msg_id FROM ledger WHERE account = '{consumer}' ORDER BY id"
        ))
        .await
    }

    /// Waits until a consumer has run as many messages as `expected` has, and asserts that they are those, in order.
    pub async fn until_run_by(&self, consumer: &str, expected: &[String]) {
        let has_all = || async { self.run_by(consumer).await.len() >= expected.len() };
        eventually(&format!("`{consumer}` has run {expected:?}"), has_all).await;
        assert_eq!(self.run_by(consumer).await, expected, "{consumer}");
    }
}

struct Booking<Db>(HandlerSpec, PhantomData<fn() -> Db>);

impl<Db: TestDatabase> Handler for Booking<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.0
    }

    fn requirements(&self, _: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, batch: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Box::pin(async {
            let order = OrderPlaced {
                account: self.0.consumer.to_owned(),
                amount: 1,
            };
            let booked = Db::bill(tx, &order, batch[0].id().as_str()).await;
            booked.map_err(|error| CallError::Handler(HandlerError::from(error)))
        })
    }
}

/// Moves the recorded starts of the schedules into the past.
pub async fn let_days_pass<Db: TestDatabase>(sandbox: &Sandbox<Db>, days: u64) {
    for text in sandbox.texts("SELECT record FROM inbox_positions").await {
        let mut record: serde_json::Value = serde_json::from_str(&text).unwrap();
        for mark in record["schedules"].as_object_mut().unwrap().values_mut() {
            let since = &mut mark["since"]["secs_since_epoch"];
            *since = since.as_u64().unwrap().saturating_sub(days * 86_400).into();
        }
        sandbox
            .run(&format!(
                "UPDATE inbox_positions SET record = '{record}' WHERE record = '{text}'"
            ))
            .await;
    }
}
