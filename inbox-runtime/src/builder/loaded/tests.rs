#![allow(clippy::unwrap_used)] // Any error should fail the test.

use config::{Environment, File, FileFormat};
use sqlx::{Sqlite, SqlitePool};

use super::*;
use crate::settings::{CircuitBreaker, Retention, RetryPolicy};
use crate::{Inbox, InboxBuilder, SourceConfig};

fn load(toml: &str, variables: &[(&str, &str)]) -> Result<InboxSettings, config::ConfigError> {
    let variables = variables
        .iter()
        .map(|&(name, value)| (name.into(), value.into()));
    config::Config::builder()
        .add_source(File::from_str(toml, FileFormat::Toml))
        .add_source(
            Environment::default()
                .separator("__")
                .source(Some(variables.collect())),
        )
        .build()?
        .try_deserialize()
}

fn values(InboxBuilder { config }: InboxBuilder<Sqlite>) -> String {
    let sizes = (config.concurrency, config.prefetch);
    let windows = config
        .all_sources()
        .map(|(name, source)| config.redelivery_window_of(name, source));
    let named = (
        Vec::from_iter(windows),
        config.consumer_concurrency,
        config.calls_in_flight,
        config.rate_limits,
    );
    let storage = (config.durability, config.migrate, config.namespace);
    format!("{:?}", (config.settings, sizes, named, storage))
}

#[tokio::test]
async fn each_setting_in_the_guide_acts_like_its_builder_method() {
    let builder = || Inbox::builder(SqlitePool::connect_lazy("sqlite::memory:").unwrap());
    let (seconds, day) = (Duration::from_secs, Duration::from_hours(24));
    let retention = Retention::from(30 * day).stored(3 * day).sent(day / 2);
    let retry = RetryPolicy::default().first_delay(seconds(2));
    let breaker = CircuitBreaker::default().failure_threshold(20);
    let expected = || {
        builder()
            .concurrency(6)
            .prefetch(64)
            .poll_interval(seconds(1) / 2)
            .report_interval(seconds(15))
            .behind_threshold(seconds(90))
            .claim_timeout(seconds(3))
            .commit_timeout(seconds(20))
            .shutdown_timeout(seconds(50))
            .lease(seconds(60))
            .listen_notify()
            .behind_transaction_pooler()
            .migrate_on_start()
            .namespace("staging")
            .durability(Durability::standbys(1))
            .retry(retry.max_delay(seconds(600)))
            .circuit_breaker(breaker.probe_interval(seconds(5)))
            .retention(retention)
            .source(
                "orders",
                SourceConfig::without_broker().redelivery_window(7 * day),
            )
            .consumer_concurrency("billing", 3)
            .calls_in_flight("billing", 50)
            .rate_limit("provider", Rate::per_second(10))
    };
    let guide = include_str!("../../../docs/reference/settings.md");
    let toml = guide.split("```").find_map(|it| it.strip_prefix("toml"));
    let variables = [
        ("CONCURRENCY", "6"),
        ("BEHIND_TRANSACTION_POOLER", "true"),
        ("CONSUMERS__BILLING__CONCURRENCY", "3"),
    ];
    let loaded = builder()
        .source("orders", SourceConfig::without_broker())
        .settings(load(toml.unwrap(), &variables).unwrap());
    assert_eq!(values(loaded), values(expected()));

    let unchanged = expected().settings(load("", &[]).unwrap());
    assert_eq!(values(unchanged), values(expected()));
}

#[test]
fn unknown_fields_and_malformed_durations_are_refused() {
    for (toml, says) in [
        ("concurency = 1", "unknown field `concurency`"),
        ("consumers.billing.attempts = 1", "unknown field `attempts`"),
        ("retention = '30d'", "a table with `processed`"),
        (
            "retention.processed = '6m'",
            r#""6m" could mean months or minutes; write "186d" or "360s""#,
        ),
        (
            "sources.orders.redelivery_window = '1m'",
            "months or minutes",
        ),
        ("rate_limits.provider = 10", r#"such as "10/s""#),
        ("rate_limits.provider = '0.5/s'", "0.5/s"),
        ("lease = 30", "a whole number and a unit"),
        ("lease = '1.5s'", "1.5s"),
        ("lease = '9999999999999999d'", "9999999999999999d"),
    ] {
        let error = load(toml, &[]).unwrap_err().to_string();
        assert!(error.contains(says), "{toml}: {error}");
    }
}
