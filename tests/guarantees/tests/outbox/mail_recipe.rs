//! The service in the guide's chapter "Local messages", and the size that the guide gives its pool.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, assert_in_guide};
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{
    HandlerError, Inbox, InboxBuilder, SourceConfig, State, Steps, Tx, inbox_handler,
};
use sqlx::{PgPool, Postgres};

// From local-messages.md:

const TABLES: &str = "CREATE TABLE IF NOT EXISTS bookings (id bigint, email text)";

#[derive(serde::Serialize, serde::Deserialize)]
struct Booking {
    id: i64,
    email: String,
}

/// Stands for your mail provider's client. It only remembers the idempotency keys.
#[derive(Clone, Default)]
struct Mailer {
    keys: Arc<Mutex<HashSet<String>>>,
}

impl Mailer {
    async fn send(&self, _to: &str, idempotency_key: String) -> Result<(), HandlerError> {
        self.keys.lock().unwrap().insert(idempotency_key);
        Ok(())
    }
}

#[inbox_handler(consumer = "bookings", from = "requests")]
async fn book(booking: Booking, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO bookings VALUES ($1, $2)")
        .bind(booking.id)
        .bind(&booking.email)
        .execute(&mut *tx)
        .await?;
    tx.publish("mail", &booking).local().await?;
    Ok(())
}

#[inbox_handler(consumer = "mail", from = "mail")]
async fn confirm(
    booking: Booking,
    steps: Steps<Postgres>,
    State(mailer): State<Mailer>,
) -> Result<(), HandlerError> {
    steps
        .run("send", |key| mailer.send(&booking.email, key))
        .await
}

fn configure(inbox: InboxBuilder<Postgres>, mailer: &Mailer) -> InboxBuilder<Postgres> {
    inbox
        .source("mail", SourceConfig::local())
        .state(mailer.clone())
        .register(book::handler())
        .register(confirm::handler())
}

async fn a_booking_is_confirmed_once(pool: PgPool) {
    sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();
    let (broker, mailer) = (RabbitMq::new("amqp://unused"), Mailer::default());
    let inbox = TestInbox::start(&pool, |inbox| {
        configure(inbox, &mailer).source("requests", broker.queue("requests"))
    })
    .await;
    let body = serde_json::json!({ "id": 1, "email": "ada@example.com" });

    inbox.deliver(message("booking-1", &body)).await;
    inbox.deliver(message("booking-1", &body)).await;
    assert_eq!(inbox.deliver_local().await, [TestOutcome::Processed]);
    assert_eq!(mailer.keys.lock().unwrap().len(), 1);
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("mail_recipe.rs"));
}

#[tokio::test]
async fn the_service_passes_its_test() {
    let sandbox = Postgres::fresh(10).await;
    a_booking_is_confirmed_once(sandbox.pool.clone()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_runs_on_the_smallest_pool_that_the_guide_allows() {
    let (sandbox, mailer) = (Postgres::fresh(2).await, Mailer::default());
    sandbox.run(TABLES).await;
    let with_connections = |connections| {
        configure(Inbox::builder(sandbox.lazy_pool(connections)), &mailer)
            .source("requests", sandbox.broker.queue("orders"))
            .concurrency(8)
            .calls_in_flight("mail", 50)
    };

    let guide = include_str!("../../../../inbox-runtime/docs/guide/scaling.md");
    let shown = guide.split("```").find_map(|it| it.strip_prefix("text"));
    let shown = shown.unwrap().trim().replace('\n', " ");
    let error = with_connections(9).build().await.unwrap_err().to_string();
    assert!(error.contains(&shown), "{error}");

    let running = with_connections(10).start().await;
    let body = serde_json::json!({ "id": 1, "email": "ada@example.com" });
    sandbox.deliver(message("booking-1", &body)).await;
    let confirmed = "inbox_processed_messages WHERE consumer_name = 'mail'";
    sandbox.until_count(1, confirmed).await;
    running.stop().await;
    assert_eq!(mailer.keys.lock().unwrap().len(), 1);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_booking_of_a_backlog_has_one_idempotency_key_in_two_replicas_and_through_an_outage()
     {
        let (deployment, mailer) = (Deployment::new(TABLES).await, Mailer::default());
        let sandbox = &deployment.sandbox;
        for id in (0..30).chain(0..30) {
            let body = serde_json::json!({ "id": id, "email": "ada@example.com" });
            sandbox.publish(message(format!("booking-{id}"), &body));
        }
        let replicas = deployment.start(|inbox| {
            configure(inbox, &mailer).source("requests", sandbox.broker.queue("orders"))
        });
        // The outage begins while a step is being recorded.
        let replicas = deployment.interrupt("inbox_steps", replicas).await;
        let confirmed = "inbox_processed_messages WHERE consumer_name = 'mail'";
        sandbox.until_count(30, confirmed).await;
        deployment.finish(replicas).await;

        assert_eq!(sandbox.count("bookings").await, 30);
        assert_eq!(mailer.keys.lock().unwrap().len(), 30);
    }
}
