use std::sync::{Arc, Mutex};
use std::time::Duration;

use diesel_async::{AsyncConnection as _, AsyncPgConnection};
use inbox_lend::lend;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::testing::{TestInbox, TestOutcome, message};
use inbox_runtime::{HandlerError, InboxBuilder, SourceConfig, State, Steps, Tx, inbox_handler};
use sqlx09::{PgPool, Postgres};

use crate::compare::new_database;

#[derive(serde::Serialize, serde::Deserialize)]
struct Notice {
    id: i64,
    recipients: Vec<String>,
}

/// Refuses the address `unknown`, and ignores idempotency keys.
#[derive(Clone, Default)]
struct Mailer(Arc<Mutex<i64>>);

impl Mailer {
    async fn send(&self, to: &str, _notice: i64, _key: Option<String>) -> inbox_drivers::Result {
        if to == "unknown" {
            return Err("no such mailbox".into());
        }
        *self.0.lock().unwrap() += 1;
        Ok(())
    }

    fn calls(&self) -> i64 {
        *self.0.lock().unwrap()
    }
}

mod repository {
    use diesel_async::{AsyncPgConnection, RunQueryDsl as _};

    pub async fn insert_if_new(conn: &mut AsyncPgConnection, id: i64) -> diesel::QueryResult<bool> {
        let insert = diesel::sql_query("INSERT INTO notices VALUES ($1) ON CONFLICT DO NOTHING");
        Ok(insert
            .bind::<diesel::sql_types::BigInt, _>(id)
            .execute(conn)
            .await?
            == 1)
    }
}

async fn notify(url: &str, notice: &Notice, mailer: &Mailer) -> Result<(), HandlerError> {
    let mut conn = AsyncPgConnection::establish(url).await?;
    if repository::insert_if_new(&mut conn, notice.id).await? {
        for to in &notice.recipients {
            mailer.send(to, notice.id, None).await?;
        }
    }
    Ok(())
}

#[inbox_handler(consumer = "notices")]
async fn unsplit(
    notice: Notice,
    tx: &mut Tx<Postgres>,
    State(mailer): State<Mailer>,
) -> Result<(), HandlerError> {
    lend(tx, async |url| notify(&url, &notice, &mailer).await).await
}

#[inbox_handler(consumer = "notices", from = "notices")]
async fn record(notice: Notice, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    let is_new = lend(tx, async |url| {
        let mut conn = AsyncPgConnection::establish(&url).await?;
        Ok(repository::insert_if_new(&mut conn, notice.id).await?)
    })
    .await?;
    if is_new {
        for to in &notice.recipients {
            tx.publish("mailer", &(to, notice.id)).local().await?;
        }
    }
    Ok(())
}

#[inbox_handler(consumer = "mailer", from = "mailer")]
async fn send(
    (to, notice): (String, i64),
    steps: Steps<Postgres>,
    State(mailer): State<Mailer>,
) -> Result<(), HandlerError> {
    steps
        .run("send", |key| mailer.send(&to, notice, Some(key)))
        .await
}

fn configure(inbox: InboxBuilder<Postgres>, mailer: Mailer) -> InboxBuilder<Postgres> {
    inbox
        .source("mailer", SourceConfig::local())
        .state(mailer)
        .register(record::handler())
        .register(send::handler())
}

fn notice(id: i64, recipients: &[&str]) -> Notice {
    let recipients = recipients.iter().map(|to| to.to_string()).collect();
    Notice { id, recipients }
}

async fn database(name: &str) -> (String, PgPool) {
    let url = new_database(name).await;
    let pool = PgPool::connect(&url).await.unwrap();
    sqlx09::raw_sql("CREATE TABLE notices (id bigint PRIMARY KEY)")
        .execute(&pool)
        .await
        .unwrap();
    (url, pool)
}

#[tokio::test]
#[should_panic = "changed the effect by 2, but a normal delivery changed it by 1"]
async fn the_kit_catches_the_unsplit_version() {
    let ((_, pool), mailer) = (database("unsplit").await, Mailer::default());
    let inbox = TestInbox::start(&pool, |inbox| {
        inbox.state(mailer.clone()).register(unsplit::handler())
    })
    .await;
    let notices = |n| message(format!("notice-{n}"), &notice(n, &["ada"]));
    let calls = async || Ok(mailer.calls());
    inbox.checks(notices, calls).all().await;
}

#[tokio::test]
async fn a_refused_address_repeats_no_mail() -> inbox_drivers::Result {
    let ((url, pool), mailer) = (database("split").await, Mailer::default());
    let rows = || sqlx09::query_scalar::<_, i64>("SELECT count(*) FROM notices").fetch_one(&pool);
    let recipients = ["ada", "unknown"];
    notify(&url, &notice(-1, &recipients), &mailer)
        .await
        .unwrap_err();
    notify(&url, &notice(-1, &recipients), &mailer).await?;
    assert_eq!((rows().await?, mailer.calls()), (1, 1));

    let inbox = TestInbox::start(&pool, |inbox| {
        configure(inbox, mailer.clone()).source("notices", MemoryBroker::new().queue("notices"))
    })
    .await;
    let notices = |n| message(format!("notice-{n}"), &notice(n, &recipients));
    inbox.source("notices").deliver(notices(0)).await;
    let outcomes = inbox.deliver_local().await;
    assert!(
        matches!(
            outcomes[..],
            [TestOutcome::Processed, TestOutcome::Failed(_)]
        ),
        "{outcomes:?}"
    );
    inbox.advance(Duration::from_secs(60)).await;
    assert_eq!((rows().await?, mailer.calls()), (2, 2));
    inbox.source("notices").checks(notices, rows).all().await;
    Ok(())
}
