//! Alerts for states that would otherwise be silent, and the commands that act on a consumer.

use std::time::Duration;

use inbox_guarantees::alerts::{until_cleared, until_listed, until_raised};
use inbox_guarantees::http::Client;
use inbox_guarantees::redis::TestStream;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, eventually, on_each_database_tiered, order,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::cron::{Cron, Tick};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::{CircuitBreaker, Retention};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Place, SourceConfig, State, Tx,
    inbox_handler,
};
use sqlx::{Pool, Postgres};
use tokio::sync::watch;

use crate::cli::{asked, inbox, url_of};
use crate::dashboard::serve;
use crate::incident::{Incident, Served, World};

const HOUR: Duration = Duration::from_hours(1);
const LONG_AGO: &str = "'2020-01-01 00:00:00'";

fn builder<Db: Served>(pool: &Pool<Db>) -> InboxBuilder<Db> {
    Inbox::builder(pool.clone())
        .concurrency(1)
        .state(World::default())
        .retention(Retention::default().purge(None))
        .poll_interval(Duration::from_millis(100))
        .report_interval(Duration::from_millis(200))
}

fn billing<Db: Served>(pool: &Pool<Db>, orders: impl Source) -> InboxBuilder<Db> {
    let [charge, _] = Db::handlers();
    builder(pool).source("orders", orders).register(charge)
}

/// Waits until exactly `count` alerts contain `text`.
async fn until_alerts<Db: Served>(pool: &Pool<Db>, count: usize, text: &str) {
    let tables = inbox_runtime::schema::Tables::default();
    let admin = inbox_runtime::admin::Admin::open(pool.clone(), &tables)
        .await
        .unwrap();
    eventually(&format!("{count} alerts with {text:?}"), || async {
        let alerts = admin.status().await.unwrap().alerts;
        alerts
            .iter()
            .filter(|alert| alert.detail.to_string().contains(text))
            .count()
            == count
    })
    .await;
}

#[inbox_handler(consumer = "audit")]
async fn audit(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

on_each_database_tiered!(
    pub(super) async fn update(pool: &Pool<Db>, sql: String) {
        sqlx::query(sqlx::AssertSqlSafe(format!("UPDATE {sql}")))
            .execute(pool)
            .await
            .unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_long_wait_raises_an_alert_that_names_its_message() {
        let incident = Incident::<Db>::new().await;
        let pool = &incident.sandbox.pool;
        incident.sandbox.broker.publish(
            "bills",
            order("ok-4")
                .key("eve")
                .header("due", "2062-01-01T00:00:00Z"),
        );
        incident
            .sandbox
            .broker
            .publish("bills", order("slow-2").key("joe"));
        incident
            .sandbox
            .until_count(
                1,
                "inbox_messages WHERE message_id = 'slow-2' AND delayed_since IS NOT NULL",
            )
            .await;
        update(
            pool,
            format!("inbox_messages SET stored_at = {LONG_AGO} WHERE message_id = 'ok-4'"),
        )
        .await;
        until_alerts(pool, 0, "inbox waiting show").await;

        incident
            .sandbox
            .broker
            .publish("bills", order("ok-5").key("eve"));
        update(
            pool,
            format!("inbox_messages SET delayed_since = {LONG_AGO} WHERE message_id = 'slow-2'"),
        )
        .await;
        let removed = format!("consumer_name = 'removed', delayed_since = {LONG_AGO}");
        update(
            pool,
            format!("inbox_messages SET {removed} WHERE message_id = 'slow-1'"),
        )
        .await;
        for (message, alert) in [
            (
                "ok-4",
                "`invoices` will hold up its ordering key for more than 1 hour; run `inbox waiting show ID`",
            ),
            (
                "slow-2",
                "last error: the bank is down; run `inbox waiting retry ID`",
            ),
        ] {
            let id = incident
                .id(&format!("inbox_messages WHERE message_id = '{message}'"))
                .await;
            let alert = alert.replace("ID", &id.to_string());
            until_alerts(pool, 1, &alert).await;
        }

        until_alerts(pool, 1, "no running handler of `removed`").await;

        // A replayed message starts over.
        let (url, id) = (
            &url_of(&incident.sandbox),
            incident
                .id("inbox_messages WHERE message_id = 'slow-2'")
                .await,
        );
        inbox(url, &format!("waiting dead-letter {id} --yes"), 0).await;
        inbox(
            url,
            "dead-letters replay --all --force --all-consumers --message-id slow-2 --yes",
            0,
        )
        .await;
        incident
            .sandbox
            .until_count(
                1,
                "inbox_messages WHERE message_id = 'slow-2' AND delayed_since > '2021-01-01'",
            )
            .await;
        until_alerts(pool, 0, "`invoices` has been unfinished").await;

        until_listed(&incident.sandbox, 1, AlertKind::MessageBlocking).await;
        let admin = incident.sandbox.admin().await;
        let id = incident
            .id("inbox_messages WHERE message_id = 'ok-4'")
            .await;
        admin.messages().dead_letter(id).await.unwrap();
        until_listed(&incident.sandbox, 0, AlertKind::MessageBlocking).await;
        incident.running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_closes_the_breaker_in_every_process() {
        let (sandbox, brokers) = (
            Db::fresh(10).await,
            [MemoryBroker::new(), MemoryBroker::new()],
        );
        let breaker = CircuitBreaker::default().failure_threshold(1);
        let mut processes = Vec::new();
        for broker in &brokers {
            let inbox = billing(&sandbox.pool, broker.queue("orders"));
            processes.push(inbox.circuit_breaker(breaker).start().await);
        }
        // The second round shows that a command takes effect only once.
        for round in 0..2 {
            for (n, broker) in brokers.iter().enumerate() {
                broker.publish(
                    "orders",
                    Envelope::new("not JSON").id(format!("m-{round}-{n}")),
                );
            }
            let admin = sandbox.admin().await;
            eventually("one alert names both processes", || async {
                let mut alerts = admin.status().await.unwrap().alerts;
                alerts.retain(|alert| alert.kind == AlertKind::BreakerOpen);
                matches!(&alerts[..], [alert] if alert.processes.len() == 2)
            })
            .await;
            asked(
                &url_of(&sandbox),
                "consumers close-breaker billing --yes",
                0,
            )
            .await;
            until_alerts(&sandbox.pool, 0, "open circuit breaker").await;
        }
        for process in processes {
            process.stop().await;
        }
    }
);

#[inbox_handler(consumer = "settlement")]
async fn settle(_tick: Tick, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tick_that_was_skipped_during_downtime_raises_an_alert() {
    let sandbox = Postgres::fresh(10).await;
    let pool = &sandbox.pool;
    let hourly = |name: &'static str, hours: u32| Cron::new(name, "@hourly").catch_up(hours * HOUR);
    let settlement = |hours| {
        let inbox = builder(pool)
            .register(settle::handler())
            .shared_id_space(["late", "on-time"]);
        inbox.source("on-time", hourly("a", hours))
    };
    let first = settlement(4).source("late", hourly("b", 1)).start().await;
    first.until_ready().await;
    first.stop().await;
    inbox_guarantees::subscribers::let_days_pass(&sandbox, 1).await;
    let first = settlement(4).source("late", hourly("b", 1)).start().await;
    let claims = "SELECT count(*) FROM inbox_processed_messages";
    eventually("the ticks ran", || async {
        Postgres::number(pool, claims).await >= 5
    })
    .await;
    until_alerts(pool, 0, "no process has reported").await;
    until_alerts(pool, 0, "has missed").await;
    first.stop().await;

    postgres::update(
        pool,
        format!("inbox_processed_messages SET received_at = {LONG_AGO}"),
    )
    .await;
    let second = settlement(2).source("late", hourly("b", 2)).start().await;
    until_alerts(pool, 1, "`late` has missed messages: the tick at").await;
    until_alerts(pool, 0, "`on-time`").await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_names_the_consumers_that_it_affects() {
    let (sandbox, eu, us) = tokio::join!(Postgres::fresh(10), TestStream::new(), TestStream::new());
    let (pool, url) = (&sandbox.pool, &url_of(&sandbox));
    let _on_another_queue = billing(pool, us.source()).start().await;
    let new = billing(pool, eu.source())
        .register(audit::handler())
        .start()
        .await;
    let names_audit = || async {
        inbox(url, "consumers pause billing", 1)
            .await
            .contains("also stops `audit`")
    };
    eventually("the question names `audit`", names_audit).await;
    let paused = asked(url, "consumers pause billing --yes", 0).await;
    assert_eq!(paused["result"], "1 paused, which also stops `audit`");
    until_alerts(pool, 1, "also stops `audit`").await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_releases_a_source_that_a_transform_holds() {
    let sandbox = Postgres::fresh(10).await;
    let bills = SourceConfig::new(sandbox.broker.queue("bills"))
        .id([Place::IdProperty])
        .max_hold(HOUR)
        .transform(|envelope| async {
            match envelope.id.as_deref() {
                Some("ok-2") => Ok(envelope),
                _ => Err(HandlerError::retry_after(HOUR, "the schema is unknown")),
            }
        });
    let [_, invoice] = Postgres::handlers();
    let inbox = builder(&sandbox.pool).source("bills", bills);
    let running = inbox.register(invoice).start().await;
    for id in ["ok-1", "ok-2", "ok-3"] {
        sandbox.broker.publish("bills", order(id).key("ada"));
    }
    // Each command releases one message.
    for billed in [0, 1] {
        sandbox.until_count(billed, "ledger").await;
        until_listed(&sandbox, 1, AlertKind::SourceHeld).await;
        asked(&sandbox.url, "consumers close-breaker invoices --yes", 0).await;
    }
    until_listed(&sandbox, 0, AlertKind::SourceHeld).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_ends_before_every_delivery_is_nacked_keeps_the_order() {
    type Stage = watch::Sender<u8>;
    async fn reached(stage: &Stage, number: u8) {
        stage
            .subscribe()
            .wait_for(|it| *it >= number)
            .await
            .unwrap();
    }
    #[inbox_handler(consumer = "billing", order_by = "key")]
    async fn bill(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
        stage: State<Stage>,
    ) -> sqlx::Result<()> {
        stage.0.send_modify(|it| *it = 1.max(*it));
        reached(&stage.0, 3).await;
        Postgres::bill(tx, &order, id.as_str()).await
    }
    #[inbox_handler(consumer = "audit", on = "Audited")]
    async fn keep_unsettled(
        _: OrderPlaced,
        _tx: &mut Tx<Postgres>,
        stage: State<Stage>,
    ) -> sqlx::Result<()> {
        stage.0.send_modify(|it| *it = 2.max(*it));
        reached(&stage.0, 4).await;
        Ok(())
    }
    let (sandbox, stage) = (Postgres::fresh(10).await, Stage::new(0));
    let pool = &sandbox.pool;
    let service = builder(pool)
        .concurrency(2)
        .state(stage.clone())
        .source("orders", sandbox.broker.queue("orders"))
        .register(bill::handler())
        .register(keep_unsettled::handler());
    let running = service.start().await;
    sandbox.publish(order("1").key("ada"));
    reached(&stage, 1).await;
    sandbox.publish(order("2").key("ada").message_type("Audited"));
    sandbox.publish(order("3").key("ada"));
    reached(&stage, 2).await;

    inbox(&sandbox.url, "consumers pause billing --yes", 0).await;
    until_raised(&running.monitor(), AlertKind::Paused).await;
    stage.send_replace(3);
    eventually("3 is nacked", || async {
        sandbox.broker.queue_state("orders").ready == 1
    })
    .await;
    inbox(&sandbox.url, "consumers resume billing", 0).await;
    until_cleared(&running.monitor(), AlertKind::Paused).await;
    stage.send_replace(4);
    sandbox.until_count(3, "ledger").await;
    let billed = Postgres::texts(pool, "SELECT msg_id FROM ledger ORDER BY id").await;
    assert_eq!(billed, ["1", "2", "3"]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cleared_alert_for_trimmed_entries_does_not_return_with_a_restart() {
    let (sandbox, stream) = (Postgres::fresh(10).await, TestStream::new().await);
    stream.publish(&["m-1", "m-2", "m-3", "m-4"]).await;
    stream
        .run("XREADGROUP GROUP $group me COUNT 1 NOACK STREAMS $key >")
        .await;
    // An empty stream shows the same gap at every start.
    stream.run("XTRIM $key MAXLEN 0").await;
    let service = || billing(&sandbox.pool, stream.source());
    let first = service().start().await;
    until_alerts(&sandbox.pool, 1, "read them (3 in the latest gap)").await;
    let monitor = first.monitor();
    eventually("the process has the alert", || async {
        monitor.health().needs_attention()
    })
    .await;
    inbox(&sandbox.url, "clear-missed orders --yes", 0).await;
    eventually("the process is healthy", || async {
        !monitor.health().needs_attention()
    })
    .await;
    first.stop().await;

    stream.publish(&["m-2", "m-3", "m-4"]).await;
    let second = service().start().await;
    sandbox.until_count(3, "ledger").await;
    second.stop().await;
    until_alerts(&sandbox.pool, 0, "has missed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_consumers_that_compete_for_a_queue_raise_an_alert() {
    let (sandbox, stream) = tokio::join!(Postgres::fresh(10), TestStream::new());
    let other = builder(&sandbox.pool)
        .source("orders", stream.source())
        .register(audit::handler());
    // Once the first has run, the second would be refused as its new name.
    let built = [
        billing(&sandbox.pool, stream.source()).build().await,
        other.build().await,
    ];
    let [first, second] = built.map(|it| inbox_guarantees::Running::start(it.unwrap()));
    until_alerts(
        &sandbox.pool,
        1,
        "only some processes run the consumer `audit` for all types from",
    )
    .await;
    until_listed(&sandbox, 2, AlertKind::PartlyDeployed).await;
    second.stop().await;
    until_listed(&sandbox, 0, AlertKind::PartlyDeployed).await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_retires_a_consumer_whose_messages_are_kept() {
    let (sandbox, stream) = tokio::join!(Postgres::fresh(10), TestStream::new());
    let (pool, url) = (&sandbox.pool, &url_of(&sandbox));
    let old = billing(pool, stream.source())
        .register(audit::handler())
        .start()
        .await;
    old.until_ready().await;
    old.stop().await;
    let new = billing(pool, stream.source()).start().await;
    stream.publish(&["m-1", "m-2"]).await;
    sandbox.until_count(2, "inbox_messages").await;
    until_alerts(pool, 1, "run `inbox consumers retire audit`").await;

    let question = inbox(url, "consumers retire audit", 1).await;
    assert!(question.contains("delete 2 kept messages"), "{question}");
    inbox(url, "consumers retire audit --source order --yes", 2).await;
    let retired = asked(url, "consumers retire audit --yes", 0).await;
    assert_eq!(retired["result"], "retired, and deleted 2 kept messages");
    until_listed(&sandbox, 0, AlertKind::SubscriptionMissing).await;
    assert_eq!(sandbox.count("inbox_messages").await, 0);
    inbox(url, "accept-position orders --yes", 0).await;
    new.stop().await;
}

mod slow {
    use super::*;
    use crate::browser::Browser;
    use crate::dashboard::{look_at, serve};

    #[tokio::test(flavor = "multi_thread")]
    async fn entries_that_are_trimmed_during_a_pause_raise_an_alert() {
        let (sandbox, stream) = tokio::join!(Postgres::fresh(10), TestStream::new());
        let service = || billing(&sandbox.pool, stream.source());
        let admin = service().build().await.unwrap().admin().as_operator("ada");
        admin.pause("billing").await.unwrap();
        let running = service().start().await;
        stream.run("XGROUP SETID $key $group 0 ENTRIESREAD 0").await;
        stream.publish(&["m-1", "m-2", "m-3"]).await;
        stream.run("XTRIM $key MAXLEN 1").await;
        until_alerts(&sandbox.pool, 1, "read them (2 in the latest gap)").await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_pauses_and_resumes_a_consumer() {
        let (sandbox, browser) = tokio::join!(Postgres::fresh(10), Browser::start());
        let pool = &sandbox.pool;
        let running = billing(pool, sandbox.broker.queue("orders"))
            .register(audit::handler())
            .circuit_breaker(CircuitBreaker::default().failure_threshold(1))
            .start()
            .await;
        until_alerts(pool, 0, "no process has reported").await;
        look_at(&browser, &serve(pool).await, &["consumers"]).await;
        browser.click("billing", "billing").await;
        browser.click("Pause", "").await;
        browser.sees("which also stops audit").await;
        browser.click("Confirm", "").await;
        browser.sees("pause consumer `billing`: done").await;
        browser.click("Resume", "").await;
        browser.sees("resume consumer `billing`: done").await;
        sandbox.publish(Envelope::new("not JSON").id("m-1"));
        browser.click("Close breaker", "").await;
        browser.click("Confirm", "").await;
        browser.sees("breaker of consumer `billing`: done").await;
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_headline_is_green_only_with_evidence_and_has_nothing_red_below_it() {
    let sandbox = Postgres::fresh(10).await;
    let running = billing(&sandbox.pool, sandbox.broker.queue("orders"))
        .start()
        .await;
    sandbox
        .until_count(1, "inbox_reports WHERE kind = 'verdict'")
        .await;
    let lost_machine =
        "INSERT INTO inbox_reports SELECT kind, n, report, now() - interval '1 minute', expires_at
        FROM inbox_reports, generate_series(1, 13) AS n WHERE kind = 'process'";
    sandbox.run(lost_machine).await;
    let url = serve(&sandbox.pool).await;
    let overview = async || Client::default().get(&url).await.text().to_owned();
    let page = overview().await;
    assert!(
        page.contains("Nothing needs attention") && page.contains("processes silent"),
        "{page}"
    );
    assert!(
        !page.contains("tile bad") && !page.contains("state bad"),
        "{page}"
    );

    let unseen = sandbox
        .builder()
        .source("events", sandbox.broker.queue("events"));
    let unseen = unseen
        .register(audit::handler())
        .report_interval(None)
        .start()
        .await;
    let status = inbox(&sandbox.url, "status", 0).await;
    assert!(
        status.starts_with("No alerts, but no process has reported `audit`"),
        "{status}"
    );
    assert!(!overview().await.contains("banner good"));
    tokio::join!(running.stop(), unseen.stop());
}

#[inbox_handler(consumer = "billing", timeout = "300ms")]
async fn update_accounts(_order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    sqlx::query("UPDATE accounts SET balance = 0")
        .execute(tx)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_names_the_session_that_locks_one_of_its_own_tables() {
    let sandbox = Postgres::fresh(4).await;
    let admin = sandbox.admin().await;
    let mut migration = sandbox.pool.begin().await.unwrap();
    let lock = sqlx::query("LOCK TABLE inbox_messages");
    lock.execute(&mut *migration).await.unwrap();
    let select = sqlx::query_scalar("SELECT pg_backend_pid()");
    let holder: i32 = select.fetch_one(&mut *migration).await.unwrap();
    // The CLI already waits while it opens the tables.
    let both = async { tokio::join!(inbox(&sandbox.url, "status", 2), admin.status()) };
    let ended = tokio::time::timeout(Duration::from_mins(2), both).await;
    let (printed, status) = ended.expect("the status is still waiting");
    for text in [printed, status.unwrap_err().to_string()] {
        assert!(
            text.contains(&format!("process id {holder} holds")),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_lines_name_what_is_stuck_the_session_behind_a_blocked_migration_and_the_remedy()
{
    let sandbox = Postgres::fresh(12).await;
    let mut report = sandbox.pool.begin().await.unwrap();
    let reading = "SELECT pg_backend_pid() FROM accounts LIMIT 1";
    let holder: i32 = sqlx::query_scalar(reading)
        .fetch_one(&mut *report)
        .await
        .unwrap();
    let pool = sandbox.pool.clone();
    let migration = tokio::spawn(async move {
        sqlx::query("ALTER TABLE accounts ADD note text")
            .execute(&pool)
            .await
    });
    sandbox
        .until_count(
            1,
            "pg_locks WHERE relation = 'accounts'::regclass AND NOT granted",
        )
        .await;
    let billing = builder(&sandbox.pool).source("orders", sandbox.broker.queue("orders"));
    let billing = billing
        .behind_threshold(Duration::from_secs(1))
        .fast_retries();
    let running = billing.register(update_accounts::handler()).start().await;
    (0..20).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));

    let (url, page) = (&url_of(&sandbox), serve(&sandbox.pool).await);
    let (named, remedy) = (
        format!("process id {holder} holds a lock"),
        format!("pg_terminate_backend({holder})"),
    );
    until_listed(&sandbox, 1, AlertKind::Failing).await;
    until_listed(&sandbox, 1, AlertKind::Overdue).await;
    // The lock is seen only while an attempt waits for it.
    eventually("the CLI names the session", || async {
        let text = inbox(url, "status", 1).await;
        let lines = Vec::from_iter(text.lines().take(3));
        println!("{text}");
        lines[0].ends_with("`billing` is failing")
            && lines[1].contains(&named)
            && lines[2].contains(&remedy)
            && text.matches(&named).count() == 1
    })
    .await;
    eventually("the dashboard names the session", || async {
        let response = Client::default().get(&page).await;
        let after_headline = response.text().split_once("is failing</h1>").map(|it| it.1);
        after_headline.is_some_and(|it| {
            it.starts_with("<p>The database session") && it.matches(&named).count() == 1
        })
    })
    .await;
    report.commit().await.unwrap();
    migration.await.unwrap().unwrap();
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_has_long_been_silent_is_in_the_headline_but_no_alert() {
    let sandbox = Postgres::fresh(8).await;
    let running = billing(&sandbox.pool, sandbox.broker.queue("orders"))
        .start()
        .await;
    sandbox
        .until_count(
            1,
            "inbox_reports WHERE kind = 'process' AND report LIKE '%\"has_queue\":true%'",
        )
        .await;
    let cut_off = "INSERT INTO inbox_reports (kind, name, report, written_at, expires_at)
        SELECT kind, 'other', report, now() - interval '4 minutes', expires_at FROM inbox_reports WHERE kind = 'process'";
    sandbox.run(cut_off).await;
    let url = &url_of(&sandbox);
    let text = inbox(url, "status", 0).await;
    assert!(text.starts_with("Nothing needs attention"), "{text}");

    let later =
        "UPDATE inbox_reports SET written_at = now() - interval '20 minutes' WHERE name = 'other'";
    sandbox.run(later).await;
    let text = inbox(url, "status", 0).await;
    let headline = text.lines().next().unwrap();
    assert!(
        headline.contains("silent for 20 min") && headline.contains("it holds deliveries"),
        "{text}"
    );
    running.stop().await;
}
