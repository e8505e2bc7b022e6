//! The age of a row in each state, with the default threshold of five minutes.

use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Tx, inbox_handler};

use super::support::{INTERVAL, until};

/// A consumer with one row: its status, its times in minutes from now, its age in tens of minutes, and whether it is
/// overdue.
type Case = (
    &'static str,
    &'static str,
    &'static [(&'static str, i64)],
    Option<u64>,
    bool,
);

#[rustfmt::skip]
const CASES: &[Case] = &[
    ("new",         "pending",    &[],                                                 Some(0), false),
    ("untaken",     "pending",    &[("stored_at", -21)],                               Some(2), true),
    ("scheduled",   "pending",    &[("stored_at", -91), ("not_before", 30)],           None,    false),
    ("just-due",    "pending",    &[("stored_at", -91), ("not_before", -1)],           Some(0), false),
    ("rerun",       "pending",    &[("received_at", -91)],                             Some(0), false),
    ("delayed",     "pending",    &[("delayed_since", -21), ("next_attempt_at", 5)],   Some(2), true),
    ("postponed",   "pending",    &[("delayed_since", -41), ("requested_until", 9)],   Some(4), false),
    ("failed-once", "pending",    &[("delayed_since", -41), ("requested_until", -1)],  Some(4), false),
    ("forgotten",   "pending",    &[("delayed_since", -41), ("requested_until", -9)],  Some(4), true),
    ("for-ever",    "pending",    &[("delayed_since", -61), ("requested_until", 9)],   Some(6), true),
    ("first-run",   "processing", &[("stored_at", -21), ("next_attempt_at", 9)],       Some(2), false),
    ("abandoned",   "processing", &[("stored_at", -21), ("next_attempt_at", -1)],      Some(2), true),
    ("retrying",    "processing", &[("delayed_since", -21), ("next_attempt_at", 9)],   Some(2), true),
    ("no-head",     "waiting",    &[("stored_at", -21)],                               Some(2), true),
    ("dead",        "stopped",    &[("stored_at", -21)],                               None,    false),
];

on_each_database_tiered!(
    fn insert(consumer: &str, id: &str, status: &str, times: &[(&str, i64)]) -> String {
        let (mut columns, mut values) = (String::new(), String::new());
        let lease = (status == "processing").then_some(&("claimed_at", 0));
        for (column, minutes) in times.iter().chain(lease) {
            columns += &format!(", {column}");
            values += &format!(", {}", Db::in_seconds(minutes * 60));
        }
        format!(
            "INSERT INTO inbox_messages (consumer_name, message_id, status, ordering_key, source, headers, payload
             {columns}) VALUES ('{consumer}', '{id}', '{status}', 'ada', 'orders', '{{}}', ''{values});"
        )
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_heads_are_judged_and_only_deliberate_waits_are_exempt() {
        let sandbox = Db::fresh(2).await;
        for (name, status, times, ..) in CASES {
            let follower = insert(name, "follower", "waiting", &[("stored_at", -900)]);
            sandbox
                .run(&(insert(name, "head", status, times) + &follower))
                .await;
        }
        let status = Box::pin(sandbox.admin().await.status()).await.unwrap();
        let overdue = status.alerts.subjects(AlertKind::Overdue);
        for &(name, _, _, age, is_overdue) in CASES {
            let oldest = status.consumers.get(name).and_then(|it| it.oldest);
            let found = (
                oldest.map(|it| it.as_secs() / 600),
                overdue.iter().any(|it| it == name),
            );
            assert_eq!(found, (age, is_overdue), "{name}");
        }
    }

    #[inbox_handler(consumer = "billing", mode = "stored", timeout = "1h")]
    async fn charge(_: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Err(HandlerError::new("the bank is down"))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_delay_keeps_the_age_and_a_replay_starts_it_again() {
        let sandbox = Db::fresh(8).await;
        let inbox = || {
            sandbox
                .inbox()
                .fast_polls()
                .report_interval(INTERVAL)
                .register(charge::handler())
        };
        let admin = inbox().build().await.unwrap().admin().as_operator("ada");
        admin.pause("billing").await.unwrap();
        let running = inbox().start().await;
        sandbox.deliver(order("m-1")).await;
        sandbox
            .run(&format!(
                "UPDATE inbox_messages SET stored_at = {}",
                Db::in_seconds(-600)
            ))
            .await;
        admin.resume("billing").await.unwrap();
        sandbox
            .until_count(1, "inbox_messages WHERE is_retry = 1")
            .await;
        running.stop().await;
        let status = Box::pin(sandbox.admin().await.status()).await.unwrap();
        assert!(status.alerts.has(AlertKind::Overdue), "{status:?}");

        let all = Filter::new().consumer("billing");
        let row = admin.messages().waiting(&all).await.unwrap()[0].id;
        admin.messages().dead_letter(row).await.unwrap();
        admin.dead_letters().replay_all(&all, drop).await.unwrap();
        until(&admin, "the replay is new", |it| {
            it.consumers["billing"]
                .oldest
                .is_some_and(|age| age < Duration::from_mins(5))
        })
        .await;
    }
);
