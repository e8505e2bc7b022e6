//! The tables are closed to everyone, and to the roles that hosts such as Supabase offer over HTTP.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_raised};
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, environment};
use inbox_runtime::admin::Admin;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Tx, inbox_handler};
use sqlx::{PgPool, Postgres};

#[inbox_handler(consumer = "billing")]
async fn ignore(_: OrderPlaced, _: &mut Tx<Postgres>) -> sqlx::Result<()> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tables_get_no_default_privileges_of_the_web_roles() {
    let server = PgPool::connect_lazy(&environment("POSTGRES_ADMIN_URL")).unwrap();
    for role in ["anon", "anonymous", "authenticated"] {
        let create =
            format!("DO $$ BEGIN CREATE ROLE {role}; EXCEPTION WHEN duplicate_object THEN END $$");
        Postgres::run(&server, &create).await;
    }
    let sandbox = Postgres::fresh(6).await;
    sandbox
        .run("CREATE SCHEMA web; GRANT USAGE ON SCHEMA web TO anon, anonymous, authenticated")
        .await;
    for objects in ["TABLES", "SEQUENCES"] {
        let grant = format!(
            "ALTER DEFAULT PRIVILEGES IN SCHEMA web GRANT ALL ON {objects} TO anon, anonymous, authenticated"
        );
        sandbox.run(&grant).await;
    }
    sandbox.run("CREATE TABLE web.products (id int)").await;
    let inbox = sandbox.inbox().tables(Tables::default().schema("web"));
    let inbox = inbox.migrate_on_start().register(ignore::handler());
    inbox.build().await.unwrap();
    let open = "SELECT relname::text FROM pg_class WHERE relacl::text ~ 'anon|authenticated'";
    assert_eq!(sandbox.texts(open).await, ["products"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn open_tables_stop_a_new_installation_and_raise_an_alert_in_others() {
    let sandbox = Postgres::fresh(6).await;
    let inbox = || sandbox.inbox().register(ignore::handler());
    let grant =
        "GRANT SELECT ON inbox_dead_letters TO PUBLIC; GRANT INSERT ON inbox_outbox TO PUBLIC";
    sandbox.run(grant).await;
    // A refusal must record nothing, or the second start would pass.
    inbox().build().await.unwrap_err();
    let error = inbox().build().await.unwrap_err().to_string();
    let revoke = error
        .split('`')
        .find(|it| it.starts_with("REVOKE"))
        .unwrap();
    assert!(!revoke.contains("outbox"), "{revoke}");
    let check = async || {
        Admin::check(&sandbox.pool, &Tables::default())
            .await
            .unwrap()
    };
    assert!(check().await.problems.concat().contains(revoke));
    sandbox.run(revoke).await;
    let has_alert = async || {
        let running = inbox().start().await;
        let alerts = running.monitor().health().alerts;
        running.stop().await;
        alerts.has(AlertKind::UnsafeSetup)
    };
    assert!(!has_alert().await);
    sandbox.run(grant).await;
    assert!(has_alert().await);
    let report = check().await;
    assert!(report.problems.is_empty() && report.warnings.concat().contains(revoke));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_under_a_running_service_raises_an_alert() {
    let sandbox = Postgres::fresh(6).await;
    let inbox = sandbox.inbox().poll_interval(Duration::from_millis(10));
    let running = inbox.register(ignore::handler()).start().await;
    let monitor = running.monitor();
    sandbox
        .run("GRANT SELECT ON inbox_messages TO PUBLIC")
        .await;
    until_raised(&monitor, AlertKind::UnsafeSetup).await;
    sandbox
        .run("REVOKE ALL ON inbox_messages FROM PUBLIC")
        .await;
    until_cleared(&monitor, AlertKind::UnsafeSetup).await;
    running.stop().await;
}
