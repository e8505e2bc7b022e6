//! The guide's recipe for a timeout, which never overtakes a payment that was at the broker before it was due.

use std::time::Duration;

use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::{BuilderExt as _, Running, Sandbox, TestDatabase as _, assert_in_guide};
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, State, Tx, inbox_handler};
use sqlx::Postgres;

// From outbox.md:

const HOLDS: &str = "CREATE TABLE holds (booking bigint PRIMARY KEY, status text, version bigint)";

/// The topic that has the requests for holds and the payments.
#[derive(Clone)]
struct Topic(String);

#[derive(serde::Serialize, serde::Deserialize)]
struct Request {
    booking: i64,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Release {
    booking: i64,
    version: i64,
}

/// Holds the seats for 30 minutes from now. Another request for the same booking moves the release.
#[inbox_handler(consumer = "bookings", on = "Hold", order_by = "payload:/booking")]
async fn hold(request: Request, tx: &mut Tx<Postgres>, topic: State<Topic>) -> sqlx::Result<()> {
    let (Request { booking }, State(Topic(topic))) = (request, topic);
    let upsert = "INSERT INTO holds VALUES ($1, 'held', 1)
                  ON CONFLICT (booking) DO UPDATE SET version = holds.version + 1
                  WHERE holds.status = 'held' RETURNING version";
    let upsert = sqlx::query_scalar(upsert).bind(booking);
    if let Some(version) = upsert.fetch_optional(&mut *tx).await? {
        tx.publish(topic, &Release { booking, version })
            .message_type("Release")
            .key(booking.to_string()) // the payment's record key
            .delay(Duration::from_mins(30))
            .await?;
    }
    Ok(())
}

/// Cancels the release, by changing the version without publishing another message.
#[inbox_handler(consumer = "bookings", on = "Pay", order_by = "payload:/booking")]
async fn pay(request: Request, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    let update = "UPDATE holds SET status = 'paid', version = version + 1
                  WHERE booking = $1 AND status = 'held'";
    let update = sqlx::query(update).bind(request.booking);
    if update.execute(&mut *tx).await?.rows_affected() == 0 {
        return Err(HandlerError::reject("the seats are not held"));
    }
    Ok(())
}

/// Changes nothing if the release was canceled or moved.
#[inbox_handler(consumer = "bookings", on = "Release", order_by = "payload:/booking")]
async fn release(due: Release, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let update = "UPDATE holds SET status = 'released' WHERE booking = $1 AND version = $2";
    let update = sqlx::query(update).bind(due.booking).bind(due.version);
    update.execute(&mut *tx).await?;
    Ok(())
}

fn configure(inbox: InboxBuilder<Postgres>, kafka: &Kafka, topic: &str) -> InboxBuilder<Postgres> {
    let group = format!("bookings-{topic}");
    inbox
        .source("requests", kafka.topic(topic).group(group))
        .relay(kafka.publisher())
        .state(Topic(topic.to_owned()))
        .register(hold::handler())
        .register(pay::handler())
        .register(release::handler())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("timeout_recipe.rs"));
}

fn request(id: &str, kind: &str, booking: i64) -> Envelope {
    let request = message(format!("{id}-{booking}"), &Request { booking });
    request.message_type(kind).key(booking.to_string())
}

async fn statuses(sandbox: &Sandbox<Postgres>) -> Vec<String> {
    let select = "SELECT status FROM holds ORDER BY booking";
    sandbox.texts(select).await
}

#[tokio::test]
async fn a_release_runs_when_it_is_due_unless_it_was_canceled_or_moved() {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run(HOLDS).await;
    let kafka = Kafka::new("unused:1");
    let inbox = TestInbox::start(&sandbox.pool, |inbox| configure(inbox, &kafka, "requests")).await;
    let releases_after = async |minutes| {
        inbox.advance(Duration::from_mins(minutes)).await;
        let due = inbox.published().await.into_iter();
        let outcomes = inbox.deliver_all(due.map(|it| it.envelope)).await;
        assert!(outcomes.iter().all(|it| *it == TestOutcome::Processed));
        outcomes.len()
    };
    for booking in 1..=3 {
        inbox.deliver(request("hold", "Hold", booking)).await;
    }

    assert_eq!(releases_after(20).await, 0);
    inbox.deliver(request("pay", "Pay", 2)).await;
    inbox.deliver(request("extend", "Hold", 3)).await;
    assert_eq!(releases_after(10).await, 3);
    assert_eq!(statuses(&sandbox).await, ["released", "paid", "held"]);

    let late = inbox.deliver(request("pay", "Pay", 1)).await;
    assert!(matches!(late, TestOutcome::DeadLetter(_)), "{late:?}");
    inbox.deliver(request("extend", "Hold", 2)).await;
    assert_eq!(releases_after(30).await, 1);
    assert_eq!(statuses(&sandbox).await, ["released", "paid", "released"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_waits_for_an_uncommitted_payment_from_elsewhere() {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run(HOLDS).await;
    let kafka = Kafka::new("unused:1");
    let inbox = TestInbox::start(&sandbox.pool, |inbox| configure(inbox, &kafka, "requests")).await;
    for (booking, commits) in [(1, true), (2, false)] {
        inbox.deliver(request("hold", "Hold", booking)).await;
        inbox.advance(Duration::from_mins(30)).await;
        let due = inbox.published().await.remove(0).envelope;

        let mut payment = sandbox.pool.begin().await.unwrap();
        let pay = "UPDATE holds SET status = 'paid', version = version + 1 WHERE booking = $1";
        let pay = sqlx::query(pay).bind(booking);
        pay.execute(&mut *payment).await.unwrap();
        let end_payment = async {
            Postgres::until_one_waits(&sandbox.pool).await;
            if commits {
                payment.commit().await
            } else {
                payment.rollback().await
            }
        };
        let (outcome, ended) = tokio::join!(inbox.deliver(due), end_payment);
        ended.unwrap();
        assert_eq!(outcome, TestOutcome::Processed);
    }
    assert_eq!(statuses(&sandbox).await, ["paid", "released"]);
}

const BOOKINGS: i64 = 60;

/// Every fourth booking is never paid.
fn is_paid(booking: i64) -> bool {
    booking % 4 != 0
}

struct Service {
    sandbox: Sandbox<Postgres>,
    topic: TestTopic,
    replicas: Vec<Running>,
}

impl Service {
    /// Starts two replicas, and waits until they hold every booking.
    async fn with_holds() -> Self {
        let mut service = Self {
            sandbox: Postgres::fresh(4).await,
            topic: TestTopic::new(4).await,
            replicas: Vec::new(),
        };
        service.sandbox.run(HOLDS).await;
        service.start().await;
        for booking in 0..BOOKINGS {
            let hold = request("hold", "Hold", booking);
            service.topic.publish(hold).await;
        }
        service.sandbox.until_count(BOOKINGS, "holds").await;
        service
    }

    async fn start(&mut self) {
        let kafka = Kafka::new(&self.topic.brokers);
        for _ in 0..2 {
            let inbox = inbox_runtime::Inbox::builder(self.sandbox.another_pool(8).await);
            let inbox = configure(inbox, &kafka, &self.topic.name);
            self.replicas.push(inbox.fast_polls().start().await);
        }
    }

    async fn stop(&mut self) {
        for replica in self.replicas.drain(..) {
            replica.stop().await;
        }
    }

    /// Publishes the payments, and then lets the 30 minutes pass.
    async fn pay_in_time(&self) {
        for booking in (0..BOOKINGS).filter(|&it| is_paid(it)) {
            self.topic.publish(request("pay", "Pay", booking)).await;
        }
        let make_due = "UPDATE inbox_outbox SET next_attempt_at = now()";
        self.sandbox.run(make_due).await;
    }

    async fn until_timeouts_are_sent(&self) {
        let sent = "inbox_outbox WHERE status = 'sent'";
        self.sandbox.until_count(BOOKINGS, sent).await;
    }

    async fn assert_only_unpaid_are_released(mut self) {
        let releases = "inbox_processed_messages WHERE message_type = 'Release'";
        self.sandbox.until_count(BOOKINGS, releases).await;
        self.stop().await;
        let expected = (0..BOOKINGS).map(|it| if is_paid(it) { "paid" } else { "released" });
        assert_eq!(statuses(&self.sandbox).await, Vec::from_iter(expected));
        assert_eq!(self.sandbox.dead_letters().await, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_that_came_during_a_stop_are_in_time() {
    let mut service = Service::with_holds().await;
    service.stop().await;
    service.pay_in_time().await;
    service.start().await;
    service.assert_only_unpaid_are_released().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_that_came_during_a_pause_are_in_time() {
    let service = Service::with_holds().await;
    let admin = service.sandbox.admin().await;
    admin.pause("bookings").await.unwrap();
    service.pay_in_time().await;
    service.until_timeouts_are_sent().await;
    admin.resume("bookings").await.unwrap();
    service.assert_only_unpaid_are_released().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_payments_that_are_being_retried_is_in_time() {
    let service = Service::with_holds().await;
    let refuse_payments = "
        CREATE TABLE outage AS SELECT 1;
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF EXISTS (SELECT FROM outage) THEN RAISE lock_not_available; END IF;
            RETURN new;
        END $$;
        CREATE TRIGGER refuse BEFORE UPDATE ON holds
            FOR EACH ROW WHEN (new.status = 'paid') EXECUTE FUNCTION refuse()";
    service.sandbox.run(refuse_payments).await;
    service.pay_in_time().await;
    // The unpaid bookings do not wait for the others.
    let released = "holds WHERE status = 'released' AND booking % 4 = 0";
    service.sandbox.until_count(BOOKINGS / 4, released).await;
    service.sandbox.run("DELETE FROM outage").await;
    service.assert_only_unpaid_are_released().await;
}
