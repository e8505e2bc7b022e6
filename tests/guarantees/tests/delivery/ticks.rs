//! Every instance emits every tick of a schedule, and only one processes it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, bill, eventually, on_each_database_tiered, order,
};
use inbox_runtime::brokers::cron::{Cron, Tick};
use inbox_runtime::{HandlerError, Inbox, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

fn second(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap();
    since.as_secs().try_into().unwrap()
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "inline", from = "clock", on = "settle")]
    pub(super) async fn inline(
        tick: Tick,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(
            Db,
            OrderPlaced {
                account: "acc-1".into(),
                amount: second(tick.at)
            },
            id,
            tx
        );
        Ok(())
    }

    #[inbox_handler(
        consumer = "stored",
        from = "clock",
        mode = "stored",
        order_by = "key",
        not_before = "payload:/at"
    )]
    async fn stored(tick: Tick, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        bill!(
            Db,
            OrderPlaced {
                account: "acc-2".into(),
                amount: second(tick.at)
            },
            id,
            tx
        );
        Ok(())
    }

    #[inbox_handler(consumer = "billing", from = "orders")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_instances_process_each_tick_once_in_either_mode() {
        let sandbox = Db::fresh(2).await;
        let mut instances = Vec::new();
        for _ in 0..2 {
            let inbox = Inbox::builder(sandbox.another_pool(8).await)
                .source(
                    "clock",
                    Cron::new("settle", "* * * * * *").catch_up(Duration::from_secs(30)),
                )
                .source("orders", sandbox.broker.queue("orders"))
                .register(inline::handler())
                .register(stored::handler())
                .register(charge::handler());
            instances.push(inbox.start().await);
        }
        sandbox.publish(order("m-1"));

        instances[0].until_ready().await;
        let now = second(SystemTime::now());
        let bookings = format!(
            "FROM ledger WHERE amount BETWEEN {} AND {}",
            now + 1,
            now + 3
        );
        let distinct =
            format!("SELECT count(*) FROM (SELECT DISTINCT account, amount {bookings}) AS ticks");
        eventually("both consumers have booked three ticks", || async {
            sandbox.number(&distinct).await == 6
        })
        .await;
        sandbox.until_acked().await;
        for instance in instances {
            instance.stop().await;
        }

        assert_eq!(
            sandbox.number(&format!("SELECT count(*) {bookings}")).await,
            6
        );
        assert_eq!(sandbox.ledger_rows("m-1").await, 1);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }
);

#[tokio::test]
async fn a_catch_up_beyond_the_retention_is_rejected_with_the_other_mistakes() {
    let sandbox = Postgres::fresh(8).await;
    let cron = Cron::new("settle", "nightly")
        .time_zone("Berlin")
        .catch_up(Duration::from_hours(30 * 24));
    let built = sandbox
        .builder()
        .source("clock", cron)
        .register(postgres::inline::handler())
        .build()
        .await;
    let refused = built.unwrap_err().to_string();
    for part in [
        "\"nightly\"",
        "\"Berlin\"",
        "(`catch_up`), but the retention",
    ] {
        assert!(refused.contains(part), "{part}: {refused}");
    }
}
