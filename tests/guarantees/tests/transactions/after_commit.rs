//! The code of `tx.after_commit` runs once for what was committed, and never affects a message.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::proxy::{AtCommit, Proxied as _};
use inbox_guarantees::replication::{Cluster, Replication};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, eventually, from_orders,
    on_each_database_tiered, on_each_server, order,
};
use inbox_runtime::config::Durability;
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{
    Batch, HandlerError, Inbox, MessageId, Outcome, State, Steps, Tx, inbox_handler,
};
use sqlx::pool::PoolOptions;
use sqlx::{Postgres, Sqlite};
use tokio::sync::Semaphore;

/// What has run after commits, and whether the flaky message has failed.
#[derive(Clone, Default)]
struct Ran(Arc<Mutex<Vec<String>>>, Arc<AtomicBool>);

impl Ran {
    fn add<Db: TestDatabase>(&self, tx: &mut Tx<Db>, text: impl Into<String>) {
        let (ran, text) = (self.clone(), text.into());
        tx.after_commit(async move { ran.0.lock().unwrap().push(text) });
    }

    fn sorted(&self) -> Vec<String> {
        let mut all = self.0.lock().unwrap().clone();
        all.sort();
        all
    }
}

/// Bills the message, and then does what its id says.
async fn book<Db: TestDatabase>(
    order: &OrderPlaced,
    tx: &mut Tx<Db>,
    id: &str,
    ran: &Ran,
) -> Result<(), HandlerError> {
    Db::bill(tx, order, id).await?;
    if id == "panics" {
        tx.after_commit(async { panic!("after the commit") });
    }
    ran.add(tx, id);
    match id {
        "rejected" => Err(HandlerError::reject("never")),
        "flaky" if !ran.1.swap(true, SeqCst) => Err("not yet".into()),
        "savepoints" => {
            let mut outer = tx.savepoint().await?;
            let mut inner = outer.savepoint().await?;
            ran.add(&mut inner, "released, and then rolled back");
            inner.release().await?;
            outer.rollback().await?;
            ran.add(&mut *tx.savepoint().await?, "dropped");
            let mut kept = tx.savepoint().await?;
            ran.add(&mut kept, "released");
            Ok(kept.release().await?)
        }
        _ => Ok(()),
    }
}

macro_rules! alone {
    ($db:ty) => {
        #[inbox_handler(consumer = "billing")]
        async fn alone(
            order: OrderPlaced,
            tx: &mut Tx<$db>,
            id: MessageId,
            State(ran): State<Ran>,
        ) -> Result<(), HandlerError> {
            book(&order, tx, id.as_str(), &ran).await
        }
    };
}

const IDS: [&str; 6] = [
    "flaky",
    "panics",
    "plain",
    "plain",
    "rejected",
    "savepoints",
];
const RAN: [&str; 5] = ["flaky", "panics", "plain", "released", "savepoints"];

mod modes {
    use super::*;

    on_each_database_tiered!(
        alone!(Db);

        #[inbox_handler(consumer = "billing", mode = "stored")]
        async fn with_steps(
            order: OrderPlaced,
            steps: Steps<Db>,
            id: MessageId,
            State(ran): State<Ran>,
        ) -> Result<(), HandlerError> {
            book(&order, &mut *steps.begin().await, id.as_str(), &ran).await
        }

        #[inbox_handler(consumer = "billing", batch(max = 10))]
        async fn in_batches(orders: Batch<OrderPlaced>, tx: &mut Tx<Db>, State(ran): State<Ran>) -> Result<(), HandlerError> {
            for item in orders.iter() {
                book(item, tx, item.id().as_str(), &ran).await?;
            }
            Ok(())
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn it_runs_once_for_each_commit_and_never_after_a_rollback() {
            let shared = alone::handler().messages_per_transaction(10);
            for handler in [alone::handler(), shared, with_steps::handler(), in_batches::handler()] {
                let (sandbox, ran) = (Db::fresh(8).await, Ran::default());
                IDS.iter().for_each(|id| sandbox.publish(order(id)));
                let running = sandbox.inbox().register(handler).state(ran.clone()).fast_retries().fast_polls().start().await;
                sandbox.until_count(4, "ledger").await;
                sandbox.until_count(1, "inbox_dead_letters").await;
                running.stop().await;
                assert_eq!(ran.sorted(), RAN);
            }
        }
    );
}

alone!(Sqlite);

#[tokio::test]
async fn it_runs_after_a_direct_call_and_the_kit_waits_for_it() {
    let (sandbox, ran) = (Sqlite::fresh(4).await, Ran::default());
    let configure = |inbox: inbox_runtime::InboxBuilder<Sqlite>| {
        inbox.register(alone::handler()).state(ran.clone())
    };
    let kit = TestInbox::start(&sandbox.pool, configure).await;
    assert_eq!(kit.deliver(order("kit")).await, TestOutcome::Processed);
    assert_eq!(ran.sorted(), ["kit"]);

    let inbox = configure(sandbox.inbox()).build().await.unwrap();
    for expected in [Outcome::Processed, Outcome::Duplicate] {
        assert_eq!(
            inbox.process(from_orders(order("direct"))).await.unwrap(),
            expected
        );
    }
    Running::start(inbox).stop().await;
    assert_eq!(ran.sorted(), ["direct", "kit"]);
}

/// Lets the code after commits wait, and counts it once it has run.
#[derive(Clone)]
struct Gate(Arc<Semaphore>, Arc<AtomicUsize>);

#[inbox_handler(consumer = "billing", on = "OrderPlaced", timeout = "5m")]
async fn many(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
    State(gate): State<Gate>,
) -> sqlx::Result<()> {
    for Gate(open, count) in std::iter::repeat_n(gate, 500) {
        tx.after_commit(async move {
            drop(open.acquire().await);
            count.fetch_add(1, SeqCst);
        });
    }
    Sqlite::bill(tx, &order, id.as_str()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_it_holds_no_connection_and_is_bounded_and_a_shutdown_waits() {
    let (sandbox, gate) = (
        Sqlite::fresh(6).await,
        Gate(Arc::new(Semaphore::new(0)), Arc::default()),
    );
    let inbox = sandbox.inbox().register(many::handler());
    let running = inbox.state(gate.clone()).start().await;
    for id in ["m-1", "m-2"] {
        sandbox.deliver(order(id)).await;
    }
    sandbox.publish(order("m-3"));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(sandbox.ledger_rows("m-3").await, 0);

    gate.0.add_permits(1);
    sandbox.until_count(3, "ledger").await;
    eventually("all of it has run", || async {
        gate.1.load(SeqCst) == 1500
    })
    .await;
    let closed = gate.0.acquire().await.unwrap();
    sandbox.deliver(order("m-4")).await;
    let opening = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        drop(closed);
    };
    let stopping = async {
        running.stop().await;
        gate.1.load(SeqCst)
    };
    assert_eq!(tokio::join!(stopping, opening).0, 2000);
}

mod in_doubt {
    use super::*;

    on_each_server!(
        alone!(Db);

        #[tokio::test(flavor = "multi_thread")]
        async fn it_runs_once_whether_or_not_the_commit_has_arrived() {
            for cut in [AtCommit::CutAfter, AtCommit::CutBefore] {
                let (sandbox, ran) = (Db::fresh(3).await, Ran::default());
                let (proxy, options) = Db::proxy_to(&sandbox).await;
                let pool = PoolOptions::new().max_connections(4).connect_lazy_with(options);
                let inbox = sandbox.inbox_on(pool).register(alone::handler()).state(ran.clone());
                let inbox = inbox.concurrency(1).build().await.unwrap();
                proxy.at_commits(&[cut]);
                sandbox.publish(order("m-1"));
                let running = Running::start(inbox);
                sandbox.until_acked().await;
                running.stop().await;
                assert_eq!((proxy.struck(), ran.sorted()), (1, vec!["m-1".to_owned()]));
                sandbox.assert_stored_once("m-1").await;
            }
        }
    );
}

mod slow {
    use super::*;

    alone!(Postgres);

    #[tokio::test(flavor = "multi_thread")]
    async fn it_waits_for_the_standbys_even_beyond_the_commit_timeout() {
        let (cluster, ran) = (
            Cluster::start(Replication::Asynchronous).await,
            Ran::default(),
        );
        let sandbox = &cluster.sandbox;
        let inbox = Inbox::builder(cluster.pool("billing", 8))
            .source("orders", sandbox.broker.queue("orders"));
        let inbox = inbox
            .durability(Durability::standbys(1))
            .commit_timeout(Duration::from_millis(500));
        let running = inbox
            .register(alone::handler())
            .state(ran.clone())
            .start()
            .await;
        running.until_ready().await;
        cluster.cut_link();
        sandbox.publish(order("m-1"));
        sandbox.until_count(1, "ledger").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(ran.sorted(), [""; 0]);
        cluster.link_with_delay(Duration::ZERO);
        eventually("it has run", || async { !ran.sorted().is_empty() }).await;
        running.stop().await;
        assert_eq!(ran.sorted(), ["m-1"]);
    }
}

// From handlers.md:

#[derive(Clone, Default)]
struct Prices(Arc<Mutex<std::collections::HashMap<i64, i64>>>);

#[inbox_handler(consumer = "catalog")]
async fn reprice((item, cents): (i64, i64), tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let update = sqlx::query("UPDATE items SET cents = $2 WHERE id = $1");
    update.bind(item).bind(cents).execute(&mut *tx).await?;
    let notify = sqlx::query("SELECT pg_notify('prices', $1::text)");
    notify.bind(item).execute(tx).await?;
    Ok(())
}

/// Every replica runs this, and starts it again if it fails.
async fn follow(pool: &sqlx::PgPool, Prices(cache): &Prices) -> sqlx::Result<()> {
    let mut listener = sqlx::postgres::PgListener::connect_with(pool).await?;
    listener.listen("prices").await?;
    loop {
        // Notifications are lost while there is no connection.
        cache.lock().expect("poisoned").clear();
        while let Some(notification) = listener.try_recv().await? {
            let item = notification.payload().parse().unwrap_or_default();
            cache.lock().expect("poisoned").remove(&item);
        }
    }
}

// End of the guide's code.

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_notification_reaches_every_replica_and_an_outage_clears_their_caches() {
    inbox_guarantees::assert_in_guide(include_str!("after_commit.rs"));
    let (sandbox, caches) = (
        Postgres::fresh(10).await,
        [Prices::default(), Prices::default()],
    );
    sandbox
        .run("CREATE TABLE items (id bigint, cents bigint); INSERT INTO items VALUES (1, 5)")
        .await;
    let fill = || {
        caches
            .iter()
            .for_each(|it| it.0.lock().unwrap().extend([(1, 5), (2, 5)]))
    };
    let until_each_has = async |count| {
        eventually("the caches follow", || async {
            caches.iter().all(|it| it.0.lock().unwrap().len() == count)
        })
        .await;
    };
    fill();
    let test = async {
        until_each_has(0).await;
        fill();
        let running = sandbox.inbox().register(reprice::handler()).start().await;
        sandbox
            .deliver(inbox_runtime::testing::message("m-1", &(1, 7)))
            .await;
        until_each_has(1).await;
        running.stop().await;
        let listeners =
            "pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'";
        sandbox
            .run(&format!(
                "SELECT pg_terminate_backend(pid) FROM {listeners}"
            ))
            .await;
        until_each_has(0).await;
    };
    let replicas = caches
        .iter()
        .map(async |cache| while follow(&sandbox.pool, cache).await.is_err() {});
    tokio::select! {
        _ = futures_util::future::join_all(replicas) => panic!("the listeners have ended"),
        () = test => assert_eq!(sandbox.number("SELECT cents FROM items").await, 7),
    }
}
