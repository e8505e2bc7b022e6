//! The guide's recipe for fair tenants, and for at most N messages at a time.

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{BuilderExt as _, Sandbox, TestDatabase as _, assert_in_guide};
use inbox_runtime::extract::Tenant;
use inbox_runtime::{Envelope, InboxBuilder, SourceConfig, Tx, inbox_handler};
use sqlx::Postgres;

// From tenants.md:

const N: u64 = 2;

fn with_slots(source: SourceConfig) -> SourceConfig {
    source.id("property").transform(|envelope| async move {
        let id = envelope.id.as_deref().unwrap_or_default();
        let hash: u64 = id.bytes().map(u64::from).sum(); // the same in every release
        Ok(envelope.key((hash % N).to_string()))
    })
}

#[inbox_handler(
    consumer = "reports",
    mode = "stored",
    order_by = "key",
    after_dead_letter = "continue"
)]
async fn report(month: i64, tx: &mut Tx<Postgres>, tenant: Tenant) -> sqlx::Result<()> {
    let call = sqlx::query("CALL write_report($1, $2)");
    call.bind(tenant.as_str()).bind(month).execute(tx).await?;
    Ok(())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("fair_tenants.rs"));
}

/// Records when each report started and ended, by one counter. A lock on `gate` holds all of them up.
const TABLES: &str = "CREATE SEQUENCE ticks; CREATE TABLE gate ();
    CREATE TABLE reports (tenant text, started bigint, ended bigint);
    CREATE PROCEDURE write_report(text, bigint) LANGUAGE sql AS $$
        WITH start AS MATERIALIZED (SELECT nextval('ticks') AS tick, pg_sleep(0.002), (SELECT count(*) FROM gate))
        INSERT INTO reports SELECT $1, tick, nextval('ticks') FROM start
    $$";

/// The most reports of one tenant that ran at the same time.
const AT_A_TIME: &str = "SELECT max((SELECT count(*) FROM reports AS other \
    WHERE other.tenant = one.tenant AND one.started BETWEEN other.started AND other.ended)) FROM reports AS one";

async fn process(sandbox: &Sandbox<Postgres>) -> InboxBuilder<Postgres> {
    let builder = inbox_runtime::Inbox::builder(sandbox.another_pool(10).await);
    configure(builder, sandbox)
}

fn configure(
    builder: InboxBuilder<Postgres>,
    sandbox: &Sandbox<Postgres>,
) -> InboxBuilder<Postgres> {
    builder
        .tenant("header:x-tenant")
        .source(
            "orders",
            with_slots(SourceConfig::new(sandbox.broker.queue("orders"))),
        )
        .register(report::handler())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_tenant_overtakes_a_backlog_that_runs_at_most_n_at_a_time_in_two_processes() {
    let sandbox = Postgres::fresh(4).await;
    sandbox.run(TABLES).await;
    let publish = |tenant: &'static str, id: usize, body: &'static str| {
        sandbox.publish(
            Envelope::new(body)
                .id(id.to_string())
                .header("x-tenant", tenant),
        );
    };
    let mut gate = sandbox.pool.begin().await.unwrap();
    sqlx::query("LOCK gate").execute(&mut *gate).await.unwrap();
    let running = [
        process(&sandbox).await.start().await,
        process(&sandbox).await.start().await,
    ];
    publish("large", 0, "not JSON");
    // More than both processes together can hold, at the default prefetch of 128.
    (1..=300).for_each(|id| publish("large", id, "12"));
    sandbox.until_acked().await;
    (1..=10).for_each(|id| publish("small", id, "12"));
    sandbox.until_acked().await;
    gate.commit().await.unwrap();
    sandbox.until_count(310, "reports").await;
    for process in running {
        process.stop().await;
    }

    let positions = "SELECT tenant, rank() OVER (ORDER BY ended) AS position FROM reports";
    let last = format!("SELECT max(position) FROM ({positions}) AS ranked WHERE tenant = 'small'");
    let last = sandbox.number(&last).await;
    println!("the small tenant's last message ran at position {last}");
    assert!(last < 150, "{last}");
    assert_eq!(sandbox.number(AT_A_TIME).await, 2);
    assert_eq!(sandbox.dead_letters().await.len(), 1);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_outage_neither_repeats_a_report_nor_lifts_the_limit() {
        let deployment = Deployment::new(TABLES).await;
        let sandbox = &deployment.sandbox;
        for id in (0..20).chain(0..20) {
            for tenant in ["a", "b"] {
                let month = Envelope::new("12").id(id.to_string());
                sandbox.publish(month.header("x-tenant", tenant));
            }
        }
        deployment
            .run("reports", |inbox| configure(inbox, sandbox))
            .await;

        let counts = "SELECT tenant || ' ' || count(*) FROM reports GROUP BY tenant ORDER BY 1";
        assert_eq!(sandbox.texts(counts).await, ["a 20", "b 20"]);
        let at_a_time = sandbox.number(AT_A_TIME).await;
        assert!(at_a_time <= 2, "{at_a_time}");
    }
}
