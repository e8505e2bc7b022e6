//! The guide's recipe for expiring a delayed message.

use std::time::Duration;

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{TestDatabase as _, assert_in_guide};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{SourceConfig, Tx, inbox_handler};
use sqlx::Postgres;

// From local-messages.md:

#[derive(serde::Serialize, serde::Deserialize)]
struct Reminder {
    booking: i64,
    /// When the show starts, in seconds since 1970.
    deadline: i64,
}

#[inbox_handler(consumer = "reminders", from = "reminders")]
async fn remind(reminder: Reminder, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let is_expired = sqlx::query_scalar("SELECT now() > to_timestamp($1)").bind(reminder.deadline);
    if is_expired.fetch_one(&mut *tx).await? {
        return Ok(());
    }
    let insert = sqlx::query("INSERT INTO notifications (booking) VALUES ($1)");
    insert.bind(reminder.booking).execute(&mut *tx).await?;
    Ok(())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("expiry_recipe.rs"));
}

#[inbox_handler(consumer = "bookings", from = "requests", on = "Remind")]
async fn schedule(reminder: Reminder, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let publishing = tx.publish("reminders", &reminder).local();
    publishing.delay(Duration::from_mins(30)).await?;
    Ok(())
}

#[tokio::test]
async fn a_reminder_has_no_effect_after_its_deadline() {
    const YEAR_2000: i64 = 946_684_800;
    const YEAR_3000: i64 = 32_503_680_000;
    let sandbox = Postgres::fresh(10).await;
    sandbox
        .run("CREATE TABLE notifications (booking bigint)")
        .await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .source("requests", sandbox.broker.queue("requests"))
            .source("reminders", SourceConfig::local())
            .register(schedule::handler())
            .register(remind::handler())
    })
    .await;
    for (booking, deadline) in [(1, YEAR_2000), (2, YEAR_3000)] {
        let request = message(format!("m-{booking}"), &Reminder { booking, deadline });
        inbox.deliver(request.message_type("Remind")).await;
    }

    inbox.advance(Duration::from_mins(30)).await;
    assert_eq!(inbox.deliver_local().await, vec![TestOutcome::Processed; 2]);
    let notified = sandbox.texts("SELECT booking::text FROM notifications");
    assert_eq!(notified.await, ["2"]);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_reminders_whose_deadline_passed_during_a_stop_expire() {
        let deployment = Deployment::new("CREATE TABLE notifications (booking bigint)").await;
        let sandbox = &deployment.sandbox;
        let now = sandbox.number("SELECT extract(epoch FROM now())").await;
        let mut tx = sandbox.pool.begin().await.unwrap();
        for booking in 0..30 {
            let deadline = now + if booking % 3 == 0 { -1 } else { 3600 };
            let reminder = Reminder { booking, deadline };
            tx.publish("reminders", &reminder).local().await.unwrap();
        }
        tx.commit().await.unwrap();

        let replicas = deployment.start(|inbox| {
            let inbox = inbox.source("reminders", SourceConfig::local());
            inbox.register(remind::handler())
        });
        let replicas = deployment.interrupt("notifications", replicas).await;
        sandbox.until_count(30, "inbox_processed_messages").await;
        deployment.finish(replicas).await;

        let notified = "SELECT booking::text FROM notifications ORDER BY notifications.booking";
        let expected = (0..30).filter(|it| it % 3 != 0).map(|it| it.to_string());
        assert_eq!(sandbox.texts(notified).await, Vec::from_iter(expected));
    }
}
