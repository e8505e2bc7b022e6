//! The guide's recipe for canceling, moving and expiring a delayed message.

use std::time::Duration;

use inbox_guarantees::{Sandbox, TestDatabase as _};
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{HandlerError, InboxBuilder, SourceConfig, Tx, inbox_handler};
use sqlx::Postgres;

const GUIDE: &str = include_str!("../../../../inbox-runtime/docs/guide/local-messages.md");

const HOLDS: &str = "CREATE TABLE holds (booking bigint PRIMARY KEY, status text, version bigint)";

#[derive(serde::Serialize, serde::Deserialize)]
struct Release {
    booking: i64,
    version: i64,
}

/// Holds the seats for 30 minutes from now. Another request for the same booking moves the release.
#[inbox_handler(consumer = "bookings", from = "requests", on = "Hold")]
async fn hold(booking: i64, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let upsert = "INSERT INTO holds VALUES ($1, 'held', 1)
                  ON CONFLICT (booking) DO UPDATE SET version = holds.version + 1
                  WHERE holds.status = 'held' RETURNING version";
    let upsert = sqlx::query_scalar(upsert).bind(booking);
    if let Some(version) = upsert.fetch_optional(&mut *tx).await? {
        tx.publish("release", &Release { booking, version })
            .local()
            .delay(Duration::from_mins(30))
            .await?;
    }
    Ok(())
}

/// Cancels the release, by changing the version without publishing another message.
#[inbox_handler(consumer = "bookings", from = "requests", on = "Pay")]
async fn pay(booking: i64, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    let update = "UPDATE holds SET status = 'paid', version = version + 1
                  WHERE booking = $1 AND status = 'held'";
    let updated = sqlx::query(update).bind(booking).execute(&mut *tx).await?;
    if updated.rows_affected() == 0 {
        return Err(HandlerError::reject("the seats are not held"));
    }
    Ok(())
}

#[inbox_handler(consumer = "release", from = "release")]
async fn release(due: Release, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let lock = "SELECT version FROM holds WHERE booking = $1 FOR UPDATE";
    let lock = sqlx::query_scalar(lock).bind(due.booking);
    if lock.fetch_optional(&mut *tx).await? != Some(due.version) {
        return Ok(()); // canceled or moved
    }
    let update = sqlx::query("UPDATE holds SET status = 'released' WHERE booking = $1");
    update.bind(due.booking).execute(&mut *tx).await?;
    Ok(())
}

fn configure(inbox: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
    inbox
        .source("release", SourceConfig::local())
        .register(hold::handler())
        .register(pay::handler())
        .register(release::handler())
}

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

#[test]
fn the_guide_has_this_code() {
    let items = include_str!("delay_recipe.rs").split("\n\n");
    for item in items.skip(4).take_while(|it| !it.starts_with("#[test]")) {
        assert!(GUIDE.contains(item), "the guide differs from:\n{item}");
    }
}

#[inbox_handler(consumer = "bookings", from = "requests", on = "Remind")]
async fn schedule(reminder: Reminder, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let publishing = tx.publish("reminders", &reminder).local();
    publishing.delay(Duration::from_mins(30)).await?;
    Ok(())
}

async fn start(sandbox: &Sandbox<Postgres>) -> TestInbox<'_, Postgres> {
    sandbox.run(HOLDS).await;
    sandbox
        .run("CREATE TABLE notifications (booking bigint)")
        .await;
    TestInbox::start(&sandbox.pool, |inbox| {
        configure(inbox)
            .source("requests", sandbox.broker.queue("requests"))
            .source("reminders", SourceConfig::local())
            .register(schedule::handler())
            .register(remind::handler())
    })
    .await
}

/// Advances the clock, runs the local messages that are then due, and returns how many there were.
async fn after(inbox: &TestInbox<'_, Postgres>, minutes: u64) -> usize {
    inbox.advance(Duration::from_mins(minutes)).await;
    let outcomes = inbox.deliver_local().await;
    for outcome in &outcomes {
        assert_eq!(*outcome, TestOutcome::Processed);
    }
    outcomes.len()
}

async fn statuses(sandbox: &Sandbox<Postgres>) -> Vec<String> {
    let select = "SELECT status FROM holds ORDER BY booking";
    sandbox.texts(select).await
}

#[tokio::test]
async fn a_release_runs_when_it_is_due_unless_it_was_canceled_or_moved() {
    let sandbox = Postgres::fresh(10).await;
    let inbox = start(&sandbox).await;
    let request = |id, kind, booking: i64| inbox.deliver(message(id, &booking).message_type(kind));
    for (id, booking) in [("hold-1", 1), ("hold-2", 2), ("hold-3", 3)] {
        request(id, "Hold", booking).await;
    }

    assert_eq!(after(&inbox, 20).await, 0);
    request("pay-2", "Pay", 2).await;
    request("extend-3", "Hold", 3).await;
    assert_eq!(after(&inbox, 10).await, 3);
    assert_eq!(statuses(&sandbox).await, ["released", "paid", "held"]);

    let late = request("pay-1", "Pay", 1).await;
    assert!(matches!(late, TestOutcome::DeadLetter(_)), "{late:?}");
    request("extend-2", "Hold", 2).await;
    assert_eq!(after(&inbox, 30).await, 1);
    assert_eq!(statuses(&sandbox).await, ["released", "paid", "released"]);
}

#[tokio::test]
async fn a_release_waits_for_a_payment_that_has_not_committed_yet() {
    let sandbox = Postgres::fresh(10).await;
    let inbox = start(&sandbox).await;
    let request = message("hold-1", &1).message_type("Hold");
    inbox.deliver(request).await;
    inbox.advance(Duration::from_mins(30)).await;

    let mut payment = sandbox.pool.begin().await.unwrap();
    let update = sqlx::query("UPDATE holds SET status = 'paid', version = version + 1");
    update.execute(&mut *payment).await.unwrap();
    let commit = async {
        let waiting = "pg_stat_activity WHERE datname = current_database() \
                       AND wait_event_type = 'Lock' AND query LIKE '% holds %'";
        sandbox.until_count(1, waiting).await;
        payment.commit().await.unwrap();
    };
    tokio::join!(inbox.deliver_local(), commit);
    assert_eq!(statuses(&sandbox).await, ["paid"]);
}

#[tokio::test]
async fn a_reminder_has_no_effect_after_its_deadline() {
    const YEAR_2000: i64 = 946_684_800;
    const YEAR_3000: i64 = 32_503_680_000;
    let sandbox = Postgres::fresh(10).await;
    let inbox = start(&sandbox).await;
    for (booking, deadline) in [(1, YEAR_2000), (2, YEAR_3000)] {
        let request = message(format!("m-{booking}"), &Reminder { booking, deadline });
        inbox.deliver(request.message_type("Remind")).await;
    }

    assert_eq!(after(&inbox, 30).await, 2);
    let notified = sandbox.texts("SELECT booking::text FROM notifications");
    assert_eq!(notified.await, ["2"]);
}
