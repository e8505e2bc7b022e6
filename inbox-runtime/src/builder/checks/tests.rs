//! Each mistake produces one problem that names its value, and a correct configuration produces none.

#![allow(clippy::unwrap_used)] // Any error should fail the test.

use std::time::Duration;

use inbox_core::__internal::{
    BatchLimits, Handler, HandlerFuture, HandlerSpec, Hooks, Isolation, Mode,
};
use inbox_core::extract::{Incoming, Requirements};
use inbox_core::handler::RetryDelays;
use inbox_core::{Place, Tx};
use sqlx::Sqlite;
use sqlx::pool::PoolOptions;

use crate::brokers::memory::MemoryBroker;
#[cfg(feature = "webhooks")]
use crate::brokers::webhooks::{Stripe, Webhook};
use crate::builder::methods::InboxBuilder;
use crate::inbox::Inbox;
use crate::settings::SourceConfig;

struct Stub(HandlerSpec);

impl Handler for Stub {
    type Db = Sqlite;

    fn spec(&self) -> HandlerSpec {
        self.0
    }

    fn requirements(&self, _: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Self::Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, _: &'a [Incoming<'_>], _: &'a mut Tx<Sqlite>) -> HandlerFuture<'a> {
        Box::pin(std::future::ready(Ok(())))
    }
}

fn spec() -> HandlerSpec {
    HandlerSpec::new("billing", "app::handler")
}

fn builder(sources: &[&str], specs: &[HandlerSpec]) -> InboxBuilder<Sqlite> {
    let pool = PoolOptions::new().max_connections(4);
    let mut builder = Inbox::builder(pool.connect_lazy("sqlite::memory:").unwrap());
    for name in sources {
        builder = builder.source(*name, MemoryBroker::new().queue(name));
    }
    specs
        .iter()
        .fold(builder, |builder, spec| builder.register(Stub(*spec)))
}

fn queue() -> SourceConfig {
    SourceConfig::new(MemoryBroker::new().queue("queue"))
}

fn one_source(specs: &[HandlerSpec]) -> InboxBuilder<Sqlite> {
    builder(&["orders"], specs)
}

fn two_sources(specs: &[HandlerSpec]) -> InboxBuilder<Sqlite> {
    builder(&["eu", "us"], specs)
}

#[cfg(any(feature = "cron", feature = "webhooks"))]
fn with_tenants(source: impl inbox_core::adapter::Source) -> InboxBuilder<Sqlite> {
    builder(&[], &[spec()])
        .source("a", source)
        .tenant(Place::header("x-tenant"))
}

fn retrying(delays: RetryDelays) -> InboxBuilder<Sqlite> {
    one_source(&[spec().retry(delays)])
}

#[tokio::test]
async fn each_mistake_is_one_problem() {
    let formatted = |source: SourceConfig| builder(&[], &[spec()]).source("orders", source);
    let ids_from = |places: &[Place]| formatted(queue().id(places.to_vec()));
    let unchanged = |envelope| std::future::ready(Ok(envelope));
    let header = Place::header;
    let (plain, seconds) = (|| one_source(&[spec()]), Duration::from_secs);
    let stock = HandlerSpec::new("stock", "app::other");
    let delays = RetryDelays::new();
    for (builder, says) in [
        (one_source(&[spec(), spec().on(&["A"])]), "two handlers"),
        (one_source(&[stock, spec().from(&["oders"])]), "`oders`"),
        (one_source(&[spec().on(&[""])]), "its `on` has \"\""),
        (one_source(&[spec().on(&["order.*"])]), "whole message type"),
        (
            one_source(&[spec().isolation(Isolation::Serializable)]),
            "serializable",
        ),
        (
            one_source(&[spec().id(const { &Place::header("x-death") })]),
            "`x-death`",
        ),
        (
            one_source(&[spec().not_before(const { &Place::header("due") })]),
            "not_before",
        ),
        (retrying(delays.first_delay(seconds(301))), "301s"),
        (retrying(delays.first_delay(seconds(0))), "0ns"),
        (retrying(delays.max_delay(seconds(1) / 2)), "500ms"),
        (retrying(delays.max_delay(seconds(90_000))), "90000s"),
        (ids_from(&[]), "at least one place"),
        (ids_from(&[header("")]), "Place::header"),
        (
            ids_from(&[Place::parts([header("a"), header("offset")])]),
            "`offset`",
        ),
        (ids_from(&[Place::Parts(Vec::new())]), "two places"),
        (
            ids_from(&["/event_id".into()]),
            "`/event_id`: that is not a place",
        ),
        (ids_from(&["message_id".into()]), "remove `.id(..)`"),
        (ids_from(&["header:x-death".into()]), "`x-death`"),
        (ids_from(&[Place::CorrelationIdProperty]), "not unique"),
        (
            formatted(queue().key([Place::payload("id")])),
            "JSON pointer",
        ),
        (
            formatted(queue().key([header("a")]).id([Place::KeyProperty])),
            "replaces",
        ),
        (
            formatted(queue().transform(unchanged)),
            "must say where the id is",
        ),
        (
            formatted(
                queue()
                    .id([Place::IdProperty])
                    .transform(unchanged)
                    .transform(unchanged),
            ),
            "several transforms",
        ),
        (ids_from(&[Place::TimeInId]), "only for `created_at`"),
        (plain().tenant(Place::payload("shop")), "JSON pointer"),
        (plain().tenant(header("x-death")), "header:x-death"),
        (
            formatted(queue().key([header("a")])).tenant(Place::KeyProperty),
            "replaces",
        ),
        #[cfg(feature = "cron")]
        (
            with_tenants(crate::brokers::cron::Cron::new("a", "@daily")),
            "without_tenant()",
        ),
        #[cfg(feature = "webhooks")]
        (with_tenants(Webhook::unverified("/")), "keep_header"),
        #[cfg(feature = "webhooks")]
        (
            with_tenants(
                Webhook::new("/", Stripe::new("whsec_0123456789abcdef")).keep_header("x-tenant"),
            ),
            "captured request",
        ),
        (ids_from(&[header("x-death")]), "`x-death`"),
        (two_sources(&[spec(), stock]), "`billing`, `stock`"),
        (
            plain()
                .source("eu", queue().id_scope("eu"))
                .shared_id_space(["eu", "orders"]),
            r#"`.id_scope("eu")` keeps the ids of `eu`"#,
        ),
        (plain().retention(seconds(59)), "retention(59 seconds)"),
        (plain().retention(Duration::MAX), "Retention::forever()"),
        (plain().concurrency(2), "concurrency(2)"),
        (plain().calls_in_flight("billing", 9), "takes `Steps`"),
        (plain().listen_notify(), "PostgreSQL"),
        (
            one_source(&[spec().mode(Mode::Stored)]).relay(MemoryBroker::new()),
            "needs 5: 1 for workers and 4 for background tasks (storing, leases, the relay, maintenance)",
        ),
    ] {
        let problems = super::problems(&builder.config);
        assert!(
            matches!(&problems[..], [one] if one.contains(says)),
            "{says}: {problems:?}"
        );
    }
}

#[tokio::test]
async fn correct_configurations_have_no_problems() {
    let stock = HandlerSpec::new("stock", "app::other");
    let long = Duration::from_secs(600);
    let (eu, us) = (
        spec().from(&["eu"]).on(&["A"]),
        stock.from(&["us"]).on(&["B"]),
    );
    for builder in [
        one_source(&[spec().on(&["A"]), spec().on(&["B"]), stock]),
        retrying(RetryDelays::new().first_delay(long).max_delay(long)),
        two_sources(&[spec()]).shared_id_space(["eu", "us"]),
        builder(&[], &[spec()])
            .source("eu", queue().id_scope("eu"))
            .source("us", queue().id_scope("us")),
        one_source(&[spec()]).source("us", queue().id_scope("us")),
        two_sources(&[spec().id(&Place::CloudEventId)]),
        // The type is handled in one source and ignored in the other.
        two_sources(&[eu, us]).ignore(["A"]),
    ] {
        assert_eq!(super::problems(&builder.config), [""; 0]);
    }
}

#[test]
fn places_can_come_from_a_configuration() {
    let (text, place) = ("header:x-id".to_owned(), Place::header("x-id"));
    let (texts, places) = (vec![text.clone()], vec![place]);
    let source = SourceConfig::without_broker;
    for source in [
        source().id(&text),
        source().id(&texts),
        source().id(&["header:x-id"][..]),
        source().id(&places[..]),
    ] {
        assert_eq!(source.id_places(), places);
    }
}

#[tokio::test]
async fn a_batch_must_fit_into_the_prefetch_that_applies_to_its_handler() {
    let inline = spec().batch(BatchLimits::new(10));
    let stored = inline.mode(Mode::Stored);
    for (spec, of_builder, of_eu, of_us, says) in [
        (inline, 10, Some(10), None, None),
        (inline, 1, Some(10), Some(10), None),
        (inline, 9, None, None, Some("prefetch(9) cannot fill")),
        (inline, 9, Some(10), None, Some("prefetch(9) cannot fill")),
        (
            inline,
            10,
            Some(9),
            None,
            Some("prefetch(9) of the source `eu`"),
        ),
        (inline.from(&["us"]), 10, Some(1), None, None),
        (stored, 10, Some(1), Some(1), None),
        (
            stored,
            9,
            Some(10),
            Some(10),
            Some("prefetch(9) cannot fill"),
        ),
        (
            stored,
            10,
            Some(0),
            None,
            Some("source `eu`: prefetch(0) must"),
        ),
    ] {
        let specs = [spec, HandlerSpec::new("audit", "app::other")];
        let mut builder = builder(&[], &specs).prefetch(of_builder);
        for (name, prefetch) in [("eu", of_eu), ("us", of_us)] {
            let source = queue().id_scope(name);
            builder = builder.source(
                name,
                prefetch.into_iter().fold(source, SourceConfig::prefetch),
            );
        }
        let problems = super::problems(&builder.config);
        assert_eq!(
            problems.len(),
            usize::from(says.is_some()),
            "{says:?}: {problems:?}"
        );
        assert!(
            says.is_none_or(|it| problems[0].contains(it)),
            "{says:?}: {problems:?}"
        );
    }
}
