//! An open transaction delays only the messages that it has touched, whether it is the application's or a handler's.
//!
//! MariaDB and MySQL prefer to scan a table that is nearly empty, and a scan that locks waits for every open
//! transaction. Whether they scan depends on the share of the rows that a statement needs, so the waves vary in size.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_server_tiered,
    order,
};
use inbox_runtime::admin::{Admin, Filter, Operator, RerunRequest};
use inbox_runtime::config::Retention;
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{HandlerError, MessageId, SourceConfig, State, Tx, inbox_handler};
use sqlx::MySql;
use tokio::sync::watch;

use crate::post::Post;

/// Returns the number of messages in each wave.
fn waves<Db: sqlx::Database>() -> &'static [usize] {
    match Db::NAME {
        // PostgreSQL locks only the rows that match, whether or not it scans.
        "PostgreSQL" => &[3, 2],
        _ => &[2, 3, 12, 1, 30, 5],
    }
}

/// The id of the message whose transaction stays open.
const SLOW: &str = "slow";

/// The code that keeps that transaction open. A rerun and a dead-letter hook also lock their message's row.
#[derive(Debug, Clone, Copy)]
enum Slow {
    Handler,
    Rerun,
    Hook,
    /// Not part of `ALL`, because MySQL runs that level as SERIALIZABLE, where reads lock the gaps between rows.
    HookAtRepeatableRead,
}

impl Slow {
    const ALL: [Self; 3] = [Self::Handler, Self::Rerun, Self::Hook];
}

#[derive(Clone, Default)]
struct Gate {
    is_closed: watch::Sender<bool>,
    is_reached: watch::Sender<bool>,
}

impl Gate {
    /// Holds up the slow message while the gate is closed.
    async fn pass(&self, id: &MessageId) {
        if id.as_str() == SLOW && *self.is_closed.borrow() {
            self.is_reached.send_replace(true);
            let _ = self.is_closed.subscribe().wait_for(|it| !it).await;
        }
    }
}

/// Changes rows one by one, because a scan of the test's own would wait too.
async fn update<Db: TestDatabase>(sandbox: &Sandbox<Db>, table: &str, change: &str, rows: &str) {
    let ids = format!("SELECT concat(id, '') FROM {table} WHERE {rows}");
    for id in sandbox.texts(&ids).await {
        let update = format!("UPDATE {table} SET {change} WHERE id = {id}");
        sandbox.run(&update).await;
    }
}

/// Lets the finished rows of a wave expire, and purges them. That leaves the tables nearly empty again.
///
/// Only `consumer` has claims of these `ids`.
async fn purge<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    admin: &Admin<Db, Operator>,
    consumer: &str,
    ids: &[String],
) {
    // A late ack can still lock a finished row, which the purge then skips, or advance its key again, which sets `done_at`.
    eventually("the purge has left nothing", || {
        try_purge(sandbox, admin, consumer, ids)
    })
    .await;
}

async fn try_purge<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    admin: &Admin<Db, Operator>,
    consumer: &str,
    ids: &[String],
) -> bool {
    let long_ago = Db::in_seconds(-100 * 24 * 3600);
    let done = "status = 'done' AND message_id <> 'slow'";
    let unadvanced = format!("inbox_messages WHERE {done} AND done_at IS NULL");
    sandbox.until_count(0, &unadvanced).await;
    let expired = format!("done_at = {long_ago}");
    update(sandbox, "inbox_messages", &expired, done).await;
    let expired = format!("sent_at = {long_ago}");
    update(sandbox, "inbox_outbox", &expired, "status = 'sent'").await;
    let expired = format!("status = 'replayed', replayed_at = {long_ago}");
    update(sandbox, "inbox_dead_letters", &expired, "status = 'open'").await;
    for id in ids {
        let claim = format!("message_id = '{id}' AND consumer_name = '{consumer}'");
        let update =
            format!("UPDATE inbox_processed_messages SET received_at = {long_ago} WHERE {claim}");
        sandbox.run(&update).await;
    }
    let all = Filter::new().all_consumers();
    admin.purge(&all, drop).await.unwrap();
    for left in [
        "inbox_messages WHERE message_id <> 'slow'",
        "inbox_processed_messages WHERE message_id <> 'slow'",
        "inbox_dead_letters WHERE erased_at IS NULL",
        "inbox_outbox",
    ] {
        if sandbox.count(left).await > 0 {
            eprintln!("left: {left}");
            return false;
        }
    }
    true
}

// The test with snapshot isolation runs the same waves on MariaDB and MySQL in the first tier.
on_each_server_tiered!(
    #[inbox_handler(
        consumer = "billing",
        from = "orders",
        mode = "stored",
        order_by = "key",
        timeout = "10m"
    )]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(gate): State<Gate>,
    ) -> Result<(), HandlerError> {
        if order.amount < 0 {
            return Err(HandlerError::reject("the account is closed"));
        }
        gate.pass(&id).await;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(
        consumer = "refunds",
        from = "refunds",
        isolation = "repeatable read",
        timeout = "10m"
    )]
    async fn refund(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Err(HandlerError::reject("the account is closed"))
    }

    async fn hook(failed: FailedMessage<'_>, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        let State(gate): State<Gate> = failed.extract()?;
        gate.pass(&failed.extract()?).await;
        Ok(())
    }

    #[inbox_handler(consumer = "books", from = "books")]
    async fn book(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "audit", from = "events", timeout = "10m")]
    async fn audit(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(gate): State<Gate>,
    ) -> Result<(), HandlerError> {
        if id.as_str() != SLOW {
            return Err(HandlerError::reject("the account is closed"));
        }
        tx.publish("books", &order).id("slow-local").local().await?;
        gate.pass(&id).await;
        Ok(())
    }

    /// Starts the slow message. Returns the ids that it has charged, and those that it will charge in the end.
    async fn start(slow: Slow, sandbox: &Sandbox<Db>, gate: &Gate) -> [Option<String>; 2] {
        let mut message = order(SLOW).key(SLOW);
        if let Slow::Rerun = slow {
            sandbox.deliver(message.clone()).await;
            let done = "inbox_messages WHERE done_at IS NOT NULL";
            sandbox.until_count(1, done).await;
        }
        gate.is_closed.send_replace(true);
        let charges = match slow {
            Slow::Handler => {
                sandbox.broker.publish("events", message);
                [None, Some("slow-local")]
            }
            Slow::Rerun => {
                let messages = sandbox.admin().await.messages();
                let (billing, request) = (
                    Filter::new().consumer("billing"),
                    RerunRequest::new("r-1", "a test"),
                );
                messages.rerun(&billing, request, drop).await.unwrap();
                [Some(SLOW); 2]
            }
            Slow::Hook => {
                message.payload = r#"{"account":"acc-1","amount":-1}"#.into();
                sandbox.publish(message);
                [None; 2]
            }
            Slow::HookAtRepeatableRead => {
                sandbox.broker.publish("refunds", message);
                [None; 2]
            }
        };
        eventually("the slow transaction is open", || async {
            *gate.is_reached.borrow()
        })
        .await;
        charges.map(|id| id.map(str::to_owned))
    }

    pub(super) async fn finish_waves(sandbox: &Sandbox<Db>, slow: Slow) {
        let (post, gate) = (Post::default(), Gate::default());
        let builder = sandbox
            .inbox()
            .source("events", sandbox.broker.queue("events"))
            .source("refunds", sandbox.broker.queue("refunds"))
            .source("books", SourceConfig::local())
            .register(charge::handler().dead_letter_hook(hook))
            .register(refund::handler().dead_letter_hook(hook))
            .register(book::handler())
            .register(audit::handler())
            .relay(post.clone())
            .retention(Retention::default().purge(None))
            .circuit_breaker(None)
            .state(gate.clone());
        let running = builder.fast_polls().start().await;

        let [charged_before, charged_after] = start(slow, sandbox, &gate).await;
        let mut open = sandbox.pool.begin().await.unwrap();
        open.publish_bytes("shop", "slow-sent").await.unwrap();
        let admin = sandbox.admin().await;

        let (mut sent, mut charged) = (Vec::new(), Vec::from_iter(charged_before));
        for (wave, size) in waves::<Db>().iter().copied().enumerate() {
            let ids = Vec::from_iter((0..size).map(|number| format!("m-{wave}-{number}")));
            let mut tx = sandbox.pool.begin().await.unwrap();
            for id in &ids {
                let message = tx.publish_bytes("books", order(id).payload);
                message.id(id).local().await.unwrap();
            }
            tx.commit().await.unwrap();
            charged.extend_from_slice(&ids);
            sandbox.until_count(charged.len() as i64, "ledger").await;
            purge(sandbox, &admin, "books", &ids).await;

            let mut tx = sandbox.pool.begin().await.unwrap();
            for id in &ids {
                tx.publish_bytes("shop", id.clone()).await.unwrap();
            }
            tx.commit().await.unwrap();
            sent.extend_from_slice(&ids);
            sandbox
                .until_count(size as i64, "inbox_outbox WHERE status = 'sent'")
                .await;

            for (number, id) in ids.iter().enumerate() {
                sandbox.publish(order(id).key(format!("key-{}", number / 2)));
                sandbox.broker.publish("events", order(id));
            }
            charged.extend_from_slice(&ids);
            sandbox.until_count(charged.len() as i64, "ledger").await;
            sandbox
                .until_count(size as i64, "inbox_dead_letters WHERE status = 'open'")
                .await;
            purge(sandbox, &admin, "billing", &ids).await;
        }

        open.commit().await.unwrap();
        gate.is_closed.send_replace(false);
        sent.push("slow-sent".to_owned());
        charged.extend(charged_after);
        sandbox.until_count(charged.len() as i64, "ledger").await;
        post.until_tried("slow-sent", 1).await;
        running.stop().await;
        for (mut found, mut expected) in [(post.names(), sent), (sandbox.ledger().await, charged)] {
            found.sort();
            expected.sort();
            assert_eq!(found, expected, "{slow:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn other_messages_are_sent_processed_and_purged() {
        for slow in Slow::ALL {
            finish_waves(&Db::fresh(16).await, slow).await;
        }
    }
);

/// MariaDB 11.8 has this setting on by default. MySQL does not have it, and ignores the comments.
#[tokio::test(flavor = "multi_thread")]
async fn mysql_with_snapshot_isolation_finishes_too_and_the_pool_keeps_that_setting() {
    const TURN_ON: &str = "SET autocommit = 1 /*M! , innodb_snapshot_isolation = ON */";
    const IS_ON: &str = "SELECT 1 FROM DUAL WHERE TRUE /*M! AND @@innodb_snapshot_isolation */";
    for slow in Slow::ALL.into_iter().chain([Slow::HookAtRepeatableRead]) {
        let mut sandbox = MySql::fresh(16).await;
        if matches!(slow, Slow::HookAtRepeatableRead) && !sandbox.is_mariadb().await {
            continue;
        }
        let options = sandbox.pool.options().clone().after_connect(|conn, _| {
            Box::pin(async move { sqlx::raw_sql(TURN_ON).execute(conn).await.map(drop) })
        });
        sandbox.pool = options.connect_lazy_with(Clone::clone(&*sandbox.pool.connect_options()));
        mysql::finish_waves(&sandbox, slow).await;

        let mut connections = Vec::new();
        for _ in 0..sandbox.pool.size() {
            let mut conn = sandbox.pool.acquire().await.unwrap();
            let is_on = sqlx::query(IS_ON).fetch_optional(&mut *conn).await;
            assert!(is_on.unwrap().is_some(), "{slow:?}");
            connections.push(conn);
        }
    }
}
