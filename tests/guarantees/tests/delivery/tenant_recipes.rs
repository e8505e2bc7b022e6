//! The guide's recipes for a schema per tenant and a database per tenant.

use std::collections::HashMap;
use std::ops::Range;

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, assert_in_guide, eventually, order,
};
use inbox_runtime::extract::Tenant;
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::monitor::ShutdownReport;
use inbox_runtime::{
    BoxError, Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Outcome, Place, Processor,
    Tx, inbox_handler,
};
use sqlx::{PgPool, Postgres};
use tokio::task::JoinSet;

// From tenants.md:

async fn in_schema(
    mut call: HandlerCall<'_, Postgres>,
) -> Result<Handled<'_, Postgres>, HandlerError> {
    let schema = format!("tenant_{}", call.extract::<Tenant>()?);
    let select = sqlx::query(
        "SELECT set_config('search_path', quote_ident(nspname), true) FROM pg_namespace WHERE nspname = $1",
    );
    match select.bind(&schema).fetch_optional(call.tx()).await? {
        Some(_) => call.run().await,
        None => Err(HandlerError::reject(format!("no schema {schema:?}"))),
    }
}

type Inboxes = HashMap<Tenant, Processor<Postgres>>;

async fn start(
    pools: Vec<(Tenant, PgPool)>,
    shutdown: impl Future<Output = ()> + Clone + Send + 'static,
) -> Result<(Inboxes, JoinSet<ShutdownReport>), BoxError> {
    let (mut inboxes, mut running) = (Inboxes::new(), JoinSet::new());
    for (tenant, pool) in pools {
        let builder = Inbox::builder(pool).tenant("header:x-tenant");
        let inbox = builder.register(charge::handler()).build().await?;
        inboxes.insert(tenant, inbox.processor());
        running.spawn(inbox.run_until(shutdown.clone()));
    }
    Ok((inboxes, running))
}

async fn route(inboxes: &Inboxes, message: Envelope) -> Result<Outcome, BoxError> {
    let tenant = Tenant::new(message.headers.get_str("x-tenant").unwrap_or_default())?;
    let inbox = inboxes.get(&tenant).ok_or("the tenant has no database")?;
    Ok(inbox.process(message).await?)
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("tenant_recipes.rs"));
}

#[inbox_handler(consumer = "billing")]
async fn charge(_: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    let insert =
        sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 1, $1)");
    insert.bind(id.as_str()).execute(&mut *tx).await?;
    tx.publish("charges", &1).await.map(drop)
}

/// A tenant whose schema name needs quotes.
const ODD: &str = "B\", public";

fn messages() -> [Envelope; 5] {
    [
        ("a", "1"),
        (ODD, "1"),
        ("a", "1"),
        ("a", "2"),
        ("unknown", "1"),
    ]
    .map(|(tenant, id)| order(id).header("x-tenant", tenant))
}

#[tokio::test]
async fn each_tenant_writes_once_to_its_own_schema() {
    let sandbox = Postgres::fresh(5).await;
    let schemas = [("tenant_a", "1 2"), (r#""tenant_B"", public""#, "1")];
    for (schema, _) in schemas {
        let create = format!(
            "CREATE SCHEMA {schema}; CREATE TABLE {schema}.ledger (LIKE ledger INCLUDING ALL)"
        );
        sandbox.run(&create).await;
    }
    for message in messages() {
        sandbox.publish(message);
    }
    let inbox = sandbox
        .inbox()
        .tenant(Place::header("x-tenant"))
        .middleware(in_schema)
        .register(charge::handler())
        .concurrency(1);
    let running = inbox.start().await;
    sandbox.until_acked().await;
    running.stop().await;
    for (schema, ids) in schemas {
        let select = format!("SELECT msg_id FROM {schema}.ledger ORDER BY 1");
        assert_eq!(sandbox.texts(&select).await.join(" "), ids);
    }
    assert_eq!(sandbox.ledger_total().await, 0);
    assert_eq!(sandbox.dead_letters().await, ["rejected"]);
}

#[tokio::test]
async fn each_tenant_writes_once_to_its_own_database() {
    let (a, b) = (Postgres::fresh(5).await, Postgres::fresh(5).await);
    let pools =
        [("a", &a), (ODD, &b)].map(|(name, it)| (Tenant::new(name).unwrap(), it.pool.clone()));
    let (inboxes, _running) = start(pools.into(), std::future::pending()).await.unwrap();
    let [known @ .., unknown] = messages();
    for message in known {
        assert!(route(&inboxes, message).await.unwrap() <= Outcome::Processed);
    }
    assert!(route(&inboxes, unknown).await.is_err());
    assert_eq!((a.ledger_total().await, b.ledger_total().await), (2, 1));
}

mod slow {
    use super::*;

    /// Returns two copies of 15 messages for each of the tenants `a` and `b`, whose ids overlap.
    fn backlog() -> impl Iterator<Item = Envelope> {
        let copy = |tenant, n: u32| order(&n.to_string()).header("x-tenant", tenant);
        (0..15)
            .chain(0..15)
            .flat_map(move |n| [copy("a", n), copy("b", n + 10)])
    }

    async fn assert_ids(sandbox: &Sandbox<Postgres>, table: &str, expected: Range<u32>) {
        let select = format!("SELECT msg_id FROM {table} ORDER BY msg_id::int");
        let expected = Vec::from_iter(expected.map(|n| n.to_string()));
        assert_eq!(sandbox.texts(&select).await, expected, "{table}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_replicas_keep_the_schemas_apart_through_an_outage() {
        let schemas =
            "CREATE SCHEMA tenant_a; CREATE TABLE tenant_a.ledger (LIKE ledger INCLUDING ALL);
            CREATE SCHEMA tenant_b; CREATE TABLE tenant_b.ledger (LIKE ledger INCLUDING ALL)";
        let deployment = Deployment::new(schemas).await;
        let sandbox = &deployment.sandbox;
        backlog().for_each(|message| sandbox.publish(message));
        let replica = |inbox: InboxBuilder<Postgres>| {
            inbox
                .source("orders", sandbox.broker.queue("orders"))
                .tenant("header:x-tenant")
                .middleware(in_schema)
                .register(charge::handler())
        };
        deployment.run("tenant_a.ledger", replica).await;

        assert_ids(sandbox, "tenant_a.ledger", 0..15).await;
        assert_ids(sandbox, "tenant_b.ledger", 10..25).await;
        assert_eq!(sandbox.ledger_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_outage_of_one_database_is_a_retry_in_both_replicas() {
        let (a, b) = (Deployment::new("").await, Postgres::fresh(10).await);
        let replica = async || {
            let pools = [("a", a.pool()), ("b", b.lazy_pool(10))];
            let pools = pools.map(|(name, pool)| (Tenant::new(name).unwrap(), pool));
            start(pools.into(), std::future::pending()).await.unwrap()
        };
        let consume = async |(inboxes, _running): (Inboxes, JoinSet<ShutdownReport>)| {
            // One copy for each replica. A later one would hide a message that the outage has lost.
            for message in backlog().take(30) {
                eventually("the message can be acked", || async {
                    let outcome = route(&inboxes, message.clone()).await.unwrap();
                    !matches!(outcome, Outcome::Retry(_))
                })
                .await;
            }
        };
        let (first, second) = (replica().await, replica().await);
        let (locked, is_locked) = tokio::sync::oneshot::channel();
        let consuming = async {
            is_locked.await.unwrap();
            tokio::join!(consume(first), consume(second));
        };
        tokio::join!(
            a.interrupt("ledger", async { locked.send(()).unwrap() }),
            consuming
        );

        assert_ids(&a.sandbox, "ledger", 0..15).await;
        assert_ids(&b, "ledger", 10..25).await;
    }
}
