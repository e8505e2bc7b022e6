//! `build()` refuses claims that belong to somebody else, and tables that lack its own.

use inbox_guarantees::alerts::until_raised;
use inbox_guarantees::subscribers::{ids, numbered, subscriber};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, accept_ids, bill, on_each_database, order,
};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::Tables;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, SourceConfig, Tx, inbox_handler};

fn reading<Db: TestDatabase>(sandbox: &Sandbox<Db>, source: &str, queue: &str) -> InboxBuilder<Db> {
    let builder = inbox_runtime::Inbox::builder(sandbox.lazy_pool(10));
    builder
        .source(source, sandbox.broker.queue(queue))
        .fast_polls()
}

async fn run_once<Db: TestDatabase>(builder: InboxBuilder<Db>) {
    let running = builder.start().await;
    running.until_ready().await;
    running.stop().await;
}

on_each_database!(
    #[inbox_handler(consumer = "orders")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "orders")]
    async fn ship(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        charge(order, tx, id).await
    }

    #[inbox_handler(consumer = "orders", mode = "stored")]
    async fn work(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        charge(order, tx, id).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_second_service_cannot_use_the_name_of_a_consumer() {
        let sandbox = Db::fresh(4).await;
        let billing = || reading(&sandbox, "orders", "billing").register(charge::handler());
        let shipping = || reading(&sandbox, "orders", "shipping").register(ship::handler());
        let built_early = shipping().build().await.unwrap();
        run_once(billing()).await;
        let refused = shipping().build().await.unwrap_err();
        for part in [
            "belong to another service",
            "::charge reads the queue `billing`",
            "::ship",
        ] {
            assert!(refused.to_string().contains(part), "{refused}");
        }

        sandbox.broker.publish("shipping", order("m-1"));
        let running = inbox_guarantees::Running::start(built_early);
        until_raised(&running.monitor(), AlertKind::SourceDown).await;
        assert_eq!(sandbox.ledger_total().await, 0);
        accept_ids(&sandbox.admin().await, &refused).await;
        sandbox.until_acked().await;
        running.stop().await;
        shipping().build().await.unwrap();
        sandbox.assert_stored_once("m-1").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_service_can_change_its_queue_its_handler_or_its_roles() {
        let sandbox = Db::fresh(4).await;
        run_once(reading(&sandbox, "orders", "old").register(charge::handler())).await;
        for builder in [
            reading(&sandbox, "orders", "new").register(charge::handler()),
            reading(&sandbox, "orders", "old").register(ship::handler()),
            reading(&sandbox, "second", "second").register(ship::handler()),
            inbox_runtime::Inbox::builder(sandbox.lazy_pool(10))
                .source("orders", SourceConfig::without_broker())
                .register(work::handler()),
        ] {
            builder.build().await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_type_that_moves_to_another_consumer_is_refused_like_a_rename() {
        let sandbox = Db::fresh(4).await;
        let (admin, queue) = (sandbox.admin().await, || sandbox.broker.queue("orders"));
        let first = [
            subscriber("billing", &["Placed", "Paid"]),
            subscriber("audit", &["Other"]),
        ];
        let running = sandbox.deploy(queue(), first).await;
        sandbox.deliver(numbered(0, "Paid")).await;
        running.stop().await;

        let placed = subscriber("billing", &["Placed"]);
        let moved = [placed, subscriber("payments", &["Paid"]), first[1]];
        for handlers in [
            &moved[..],
            &[placed, subscriber("audit", &["Other", "Paid"])],
            &[subscriber("invoices", &["Placed", "Paid"]), first[1]],
        ] {
            let refused = sandbox
                .build_with(queue(), handlers.to_vec())
                .build()
                .await
                .unwrap_err();
            assert!(
                refused
                    .to_string()
                    .contains("`billing` seems to have been renamed"),
                "{refused}"
            );
        }
        accept_ids(
            &admin,
            &sandbox
                .build_with(queue(), moved)
                .build()
                .await
                .unwrap_err(),
        )
        .await;
        let running = sandbox.deploy(queue(), moved).await;
        sandbox.deliver(numbered(1, "Paid")).await;
        running.stop().await;
        let rolled_back = sandbox.deploy(queue(), first).await;
        sandbox.deliver(numbered(2, "Paid")).await;
        rolled_back.stop().await;
        assert_eq!(sandbox.run_by("billing").await, ids([0, 2]));
        assert_eq!(sandbox.run_by("payments").await, ids([1]));
        assert_eq!(
            sandbox.count("inbox_messages").await,
            0,
            "a move keeps nothing"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_second_set_of_tables_for_a_queue_must_be_intended() {
        let sandbox = Db::fresh(4).await;
        let on = |queue, prefix| {
            let builder = reading(&sandbox, "orders", queue).register(charge::handler());
            builder
                .tables(Tables::default().prefix(prefix))
                .migrate_on_start()
        };
        run_once(on("billing", "inbox")).await;
        // A restart must not get past the check, although the tables exist by then.
        for _ in 0..2 {
            let refused = on("billing", "second")
                .build()
                .await
                .unwrap_err()
                .to_string();
            assert!(
                refused.contains("inbox_builds` shows") && refused.contains("separate_tables"),
                "{refused}"
            );
        }
        on("tenant", "tenant").build().await.unwrap();
        run_once(on("billing", "second").separate_tables()).await;
        on("billing", "inbox").build().await.unwrap();
    }
);

#[cfg(feature = "servers")]
#[tokio::test(flavor = "multi_thread")]
async fn another_search_path_is_refused() {
    use sqlx::postgres::{PgPoolOptions, Postgres};

    let (sandbox, handlers) = (Postgres::fresh(4).await, [subscriber("billing", &[])]);
    sandbox
        .deploy(sandbox.broker.queue("orders"), handlers)
        .await
        .stop()
        .await;
    let schema = inbox_guarantees::unique("other").replace('-', "_");
    sandbox.run(&format!("CREATE SCHEMA \"{schema}\"")).await;
    let options = (*sandbox.pool.connect_options())
        .clone()
        .options([("search_path", &schema)]);
    let builder = inbox_runtime::Inbox::builder(PgPoolOptions::new().connect_lazy_with(options));
    let builder = builder
        .source("orders", sandbox.broker.queue("orders"))
        .migrate_on_start();
    let refused = builder
        .register(billing::handler())
        .build()
        .await
        .unwrap_err();
    sandbox
        .run(&format!("DROP SCHEMA \"{schema}\" CASCADE"))
        .await;
    assert!(
        refused.to_string().contains("the inbox tables are new"),
        "{refused}"
    );

    #[inbox_handler(consumer = "billing")]
    async fn billing(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
        Postgres::bill(tx, &order, id.as_str()).await
    }
}
