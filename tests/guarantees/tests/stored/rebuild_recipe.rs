//! The guide's recipe for rebuilding a table, and what a rerun says about the messages that it cannot reach.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, TestDatabase as _, assert_in_guide, on_each_database_tiered, order,
};
use inbox_runtime::admin::{Admin, Filter, Operator, RerunRequest};
use inbox_runtime::config::Retention;
use inbox_runtime::testing::message;
use inbox_runtime::{BoxError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

// From stored-mode.md:

const PAYOUTS: &str = "CREATE TABLE payouts (message text PRIMARY KEY, member text, cents bigint)";

#[derive(serde::Serialize, serde::Deserialize)]
struct Paid {
    member: String,
    cents: i64,
}

/// Writes one row for each message, so a rerun overwrites it in any order.
#[inbox_handler(consumer = "payouts", mode = "stored")]
async fn record(paid: Paid, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    let upsert = "INSERT INTO payouts VALUES ($1, $2, $3)
                  ON CONFLICT (message) DO UPDATE SET member = $2, cents = $3";
    let upsert = sqlx::query(upsert).bind(id.as_str()).bind(paid.member);
    upsert.bind(paid.cents).execute(tx).await?;
    Ok(())
}

fn configure(inbox: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
    let year = Duration::from_hours(366 * 24);
    let retention = Retention::default().processed(year).stored(year);
    inbox.register(record::handler()).retention(retention)
}

async fn rebuild(admin: &Admin<Postgres, Operator>, ticket: &str) -> Result<(), BoxError> {
    let (messages, all) = (admin.messages(), Filter::new().consumer("payouts"));
    if let Some(missing) = messages.unreachable(&all).await? {
        return Err(format!("the table cannot be rebuilt: {missing}").into());
    }
    let request = RerunRequest::new(ticket, "rebuild the table");
    messages.rerun(&all, request, drop).await?;
    Ok(())
}

// End of the guide's code.

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_rebuilt_while_messages_arrive_unless_some_are_gone() {
    assert_in_guide(include_str!("rebuild_recipe.rs"));
    let sandbox = Postgres::fresh(4).await;
    sandbox.run(PAYOUTS).await;
    let start = async || {
        configure(sandbox.inbox_on(sandbox.another_pool(8).await))
            .fast_polls()
            .start()
            .await
    };
    let (replicas, admin) = ([start().await, start().await], sandbox.admin().await);
    let publish = |cents: i64| {
        sandbox.publish(message(
            format!("m-{cents}"),
            &Paid {
                member: "a".into(),
                cents,
            },
        ))
    };
    (1..=10).for_each(publish);
    sandbox.until_count(10, "payouts").await;
    sandbox
        .run("UPDATE payouts SET cents = 0; DELETE FROM payouts WHERE message = 'm-3'")
        .await;
    (11..=15).for_each(publish);
    for _ in 0..2 {
        rebuild(&admin, "ticket-1").await.unwrap();
    }
    sandbox
        .until_count(15, "payouts WHERE message = 'm-' || cents")
        .await;
    for replica in replicas {
        replica.stop().await;
    }
    sandbox
        .run("DELETE FROM inbox_messages WHERE message_id = 'm-1'")
        .await;
    let refusal = rebuild(&admin, "ticket-2").await.unwrap_err().to_string();
    assert!(
        refusal.contains("the payload of 1 matching message"),
        "{refusal}"
    );
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn retained(_: serde_json::Value, _: &mut Tx<Db>) -> sqlx::Result<()> {
        Ok(())
    }

    #[inbox_handler(consumer = "audit")]
    async fn inline(_: serde_json::Value, _: &mut Tx<Db>) -> sqlx::Result<()> {
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rerun_counts_what_is_purged_or_erased_and_says_where_its_count_ends() {
        let sandbox = Db::fresh(8).await;
        let running = sandbox
            .inbox()
            .register(retained::handler())
            .register(inline::handler())
            .start()
            .await;
        (0..5).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
        sandbox.until_count(10, "inbox_processed_messages").await;
        running.stop().await;
        let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
        let unreachable = async |filter: &Filter| {
            let found = Box::pin(admin.messages().unreachable(filter))
                .await
                .unwrap();
            found.map(|it| (it.messages, it.purged_before.is_some()))
        };
        assert_eq!(unreachable(&all).await, None);

        sandbox
            .run("DELETE FROM inbox_messages WHERE message_id = 'm-0'")
            .await;
        Box::pin(admin.erase(&all.clone().message_ids(["m-1"])))
            .await
            .unwrap();
        sandbox
            .run(&format!(
                "UPDATE inbox_consumers SET watermark = {}",
                Db::in_seconds(-7200)
            ))
            .await;
        let since = |hours| {
            all.clone()
                .since(std::time::SystemTime::now() - Duration::from_hours(hours))
        };
        assert_eq!(unreachable(&since(1)).await, Some((2, false)));
        assert_eq!(unreachable(&since(3)).await, Some((2, true)));
        assert_eq!(unreachable(&all.clone().message_ids(["m-2"])).await, None);
        assert_eq!(
            unreachable(&since(1).consumer("audit")).await,
            Some((5, false))
        );
        let messages = admin.messages();
        let report = Box::pin(messages.rerun(&all, RerunRequest::new("ticket", "a fix"), drop))
            .await
            .unwrap();
        assert_eq!(
            (report.queued, report.unreachable.map(|it| it.messages)),
            (3, Some(2))
        );
    }
);
