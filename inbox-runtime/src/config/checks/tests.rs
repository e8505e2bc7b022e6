//! Each mistake produces one problem that names its value, and a correct configuration produces none.

#![allow(clippy::unwrap_used)] // Any error should fail the test.

use std::time::Duration;

use inbox_core::{
    Handler, HandlerFuture, HandlerSpec, Hooks, IdFrom, Incoming, Isolation, Mode, NotBefore,
    Place, Requirements, RetryDelays, Tx,
};
use sqlx::Sqlite;
use sqlx::pool::PoolOptions;

use crate::brokers::MemoryBroker;
#[cfg(feature = "webhooks")]
use crate::brokers::webhooks::{Stripe, Webhook};
use crate::config::InboxBuilder;
use crate::inbox::Inbox;
use crate::settings::Format;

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
        Box::pin(std::future::ready(Ok(None)))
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

fn one_source(specs: &[HandlerSpec]) -> InboxBuilder<Sqlite> {
    builder(&["orders"], specs)
}

fn two_sources(specs: &[HandlerSpec]) -> InboxBuilder<Sqlite> {
    builder(&["eu", "us"], specs)
}

#[cfg(any(feature = "cron", feature = "webhooks"))]
fn with_tenants(source: impl inbox_core::Source) -> InboxBuilder<Sqlite> {
    builder(&[], &[spec()])
        .source("a", source)
        .tenant(Place::header("x-tenant"))
}

fn retrying(delays: RetryDelays) -> InboxBuilder<Sqlite> {
    one_source(&[spec().retry(delays)])
}

#[tokio::test]
async fn each_mistake_is_one_problem() {
    let formatted = |format| one_source(&[spec()]).format("orders", format);
    let ids_from = |places: &[Place]| formatted(Format::new().id(places.to_vec()));
    let unchanged = |envelope| std::future::ready(Ok(envelope));
    let header = |name: &str| Place::Header(name.to_owned());
    let (plain, seconds) = (|| one_source(&[spec()]), Duration::from_secs);
    let stock = HandlerSpec::new("stock", "app::other");
    let delays = RetryDelays::new();
    for (builder, says) in [
        (one_source(&[spec(), spec().on(&["A"])]), "two handlers"),
        (one_source(&[stock, spec().from(&["oders"])]), "`oders`"),
        (
            one_source(&[spec().isolation(Isolation::Serializable)]),
            "serializable",
        ),
        (
            one_source(&[spec().id(IdFrom::Header("x-death"))]),
            "`x-death`",
        ),
        (
            one_source(&[spec().not_before(NotBefore::Header("due"))]),
            "not_before",
        ),
        (retrying(delays.first(seconds(301))), "301s"),
        (retrying(delays.first(seconds(0))), "0ns"),
        (retrying(delays.max_delay(seconds(1) / 2)), "500ms"),
        (retrying(delays.max_delay(seconds(90_000))), "90000s"),
        (ids_from(&[]), "Format::id"),
        (ids_from(&[header("")]), "Place::header"),
        (
            ids_from(&[Place::parts([header("a"), header("offset")])]),
            "`offset`",
        ),
        (ids_from(&[Place::parts([])]), "two places"),
        (ids_from(&[Place::CorrelationIdProperty]), "not unique"),
        (
            formatted(Format::new().key([Place::payload("id")])),
            "JSON pointer",
        ),
        (
            formatted(Format::new().key([header("a")]).id([Place::KeyProperty])),
            "replaces",
        ),
        (
            formatted(Format::new().transform(unchanged)),
            "must say where the id is",
        ),
        (
            formatted(
                Format::new()
                    .id([Place::IdProperty])
                    .transform(unchanged)
                    .transform(unchanged),
            ),
            "several transforms",
        ),
        (
            formatted(Format::new()).format("orders", Format::new()),
            "several formats",
        ),
        (
            one_source(&[spec().from(&["orders"])]).format("oders", Format::new()),
            "`oders`",
        ),
        #[cfg(feature = "webhooks")]
        (
            builder(&[], &[spec()])
                .source("api", Webhook::idempotent("/", |_| None))
                .format("api", Format::new().id([Place::payload("/id")])),
            "another caller's response",
        ),
        (plain().tenant(Place::payload("shop")), "JSON pointer"),
        (plain().tenant(header("x-death")), "header:x-death"),
        (
            formatted(Format::new().key([header("a")])).tenant(Place::KeyProperty),
            "`Format::tenant`",
        ),
        #[cfg(feature = "cron")]
        (
            with_tenants(crate::brokers::Cron::new("a", "@daily")),
            "tenant(None)",
        ),
        #[cfg(feature = "webhooks")]
        (with_tenants(Webhook::unverified("/")), "keep_header"),
        #[cfg(feature = "webhooks")]
        (
            with_tenants(
                Webhook::new("/", Stripe::new("whsec_0123456789abcdef")).keep_header("x-tenant"),
            ),
            "another tenant",
        ),
        (ids_from(&[header("x-death")]), "`x-death`"),
        (two_sources(&[spec(), stock]), "`billing`, `stock`"),
        (
            two_sources(&[spec()])
                .shared_id_space(["eu", "us"])
                .id_scope("eu", "eu"),
            "no scopes",
        ),
        (plain().retention(seconds(59)), "retention(59 seconds)"),
        (plain().retention(Duration::MAX), "Retention::forever()"),
        (plain().concurrency(2), "concurrency(2)"),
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
        retrying(RetryDelays::new().first(long).max_delay(long)),
        two_sources(&[spec()]).shared_id_space(["eu", "us"]),
        two_sources(&[spec()])
            .id_scope("eu", "eu")
            .id_scope("us", "us"),
        two_sources(&[spec()]).id_scope("us", "us"),
        two_sources(&[spec().id(IdFrom::CloudEvents)]),
        // The type is handled in one source and ignored in the other.
        two_sources(&[eu, us]).ignore(["A"]),
    ] {
        assert_eq!(super::problems(&builder.config), [""; 0]);
    }
}
