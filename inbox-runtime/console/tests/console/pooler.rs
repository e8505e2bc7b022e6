//! The operator's tools behind PgBouncer in transaction mode, whose two server sessions other programs keep busy.

use std::cell::Cell;

use inbox_guarantees::http::Client;
use inbox_guarantees::{Sandbox, environment};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, PgConnection, PgPool, Postgres, Row as _};

use crate::cli::inbox;
use crate::dashboard::serve;
use crate::incident::Incident;

/// Lists what earlier clients left on a session, except for the settings that the pooler manages.
const LEFT_OVER: &str = "
    SELECT name FROM pg_settings WHERE source = 'session'
        AND name NOT IN ('DateStyle', 'TimeZone', 'client_encoding', 'application_name')
    UNION ALL SELECT statement FROM pg_prepared_statements
    UNION ALL SELECT 'an advisory lock' FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()";

async fn assert_untouched(conn: &mut PgConnection) {
    let rows = sqlx::raw_sql(LEFT_OVER).fetch_all(conn).await.unwrap();
    let left = Vec::from_iter(rows.iter().map(|row| row.get::<String, _>(0)));
    assert_eq!(left, [""; 0], "left on a shared session");
}

/// Runs `work` with the pooler's URL, while a neighbor competes for the sessions and checks each one that it gets.
pub(crate) async fn with_neighbor(sandbox: &Sandbox<Postgres>, work: impl AsyncFnOnce(&str)) {
    let options = environment("PGBOUNCER_URL")
        .parse::<PgConnectOptions>()
        .unwrap()
        .database(sandbox.pool.connect_options().get_database().unwrap())
        .statement_cache_capacity(100);
    let is_done = Cell::new(false);
    let neighbor = async {
        let (mut one, mut other) = tokio::try_join!(options.connect(), options.connect()).unwrap();
        loop {
            let is_last = is_done.get();
            // Taking both sessions, and returning them in the same order, changes the one that the next client gets.
            let mut first = one.begin().await.unwrap();
            let mut second = other.begin().await.unwrap();
            assert_untouched(&mut first).await;
            first.rollback().await.unwrap();
            assert_untouched(&mut second).await;
            sqlx::raw_sql("SELECT pg_sleep(0.01)")
                .execute(&mut *second)
                .await
                .unwrap();
            second.rollback().await.unwrap();
            if is_last {
                break;
            }
        }
    };
    tokio::join!(Box::pin(neighbor), async {
        Box::pin(work(options.to_url_lossy().as_str())).await;
        is_done.set(true);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_and_the_dashboard_leave_shared_sessions_untouched() {
    let incident = Incident::<Postgres>::new().await;
    incident.world.fix();
    with_neighbor(&incident.sandbox, async |url| {
        inbox(url, "migrate --schema other", 0).await;
        let report = inbox(url, "check", 0).await;
        assert!(report.contains("behind_transaction_pooler"), "{report}");
        inbox(
            url,
            "dead-letters replay --all --consumer invoices --yes",
            0,
        )
        .await;
        let dashboard = serve(&PgPool::connect_lazy(url).unwrap()).await;
        let page = Client::default().get(&dashboard).await;
        assert!(page.text().contains("billing"), "{}", page.text());
    })
    .await;
    incident.sandbox.until_count(6, "ledger").await;
    incident.running.stop().await;
    let booked = ["ok-1", "loud-1", "bad-2", "ok-2", "bad-3", "ok-3"];
    incident
        .sandbox
        .assert_stored_exactly(booked.map(str::to_owned))
        .await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_other_commands_leave_shared_sessions_untouched() {
        let incident = Incident::<Postgres>::new().await;
        let letter = incident
            .id("inbox_dead_letters WHERE message_id = 'bad-1'")
            .await;
        let waiting = incident
            .id("inbox_messages WHERE message_id = 'slow-1'")
            .await;
        let resumed = incident
            .id("inbox_messages WHERE message_id = 'bad-2'")
            .await;
        let skipped = incident
            .id("inbox_messages WHERE message_id = 'bad-3'")
            .await;
        let unsent = incident.id("inbox_outbox").await;
        incident.running.stop().await;
        let commands = format!(
            "size
             find ok-1
             erase ok-1 --all-consumers
             purge --all-consumers
             dead-letters list
             dead-letters causes
             dead-letters show {letter}
             dead-letters discard {letter}
             waiting list
             waiting show {waiting}
             waiting retry {waiting}
             waiting dead-letter {waiting}
             waiting reassign --consumer billing --source retired --to-source orders
             blocked list
             blocked resume {resumed}
             blocked skip {skipped}
             processed list
             processed rerun --consumer invoices --since 2020-01-01T00:00Z --rerun-id t-1 --reason vat
             outbox list
             outbox discard {unsent}
             outbox retry --all
             outbox redirect receipts letters
             outbox resend --destination receipts
             outbox cancel-resend --destination receipts
             outbox reset-retention
             outbox reset-durability
             consumers list
             consumers pause billing
             consumers resume billing
             consumers close-breaker billing
             consumers release-claims billing
             consumers reset-retention billing
             consumers reset-durability billing"
        );
        with_neighbor(&incident.sandbox, async |url| {
            inbox(url, "status", 1).await;
            for command in commands.lines() {
                inbox(url, &format!("{} --yes", command.trim()), 0).await;
            }
        })
        .await;
        assert_eq!(
            incident
                .sandbox
                .count("inbox_outbox WHERE status = 'dead'")
                .await,
            0
        );
        incident
            .sandbox
            .assert_stored_exactly(["ok-1", "loud-1"].map(str::to_owned))
            .await;
    }
}
