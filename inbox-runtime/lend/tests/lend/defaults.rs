//! Lent code has the time zone and the date style of a direct connection, and the handler keeps its own.

use bytes::BytesMut;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, order};
use inbox_lend::lend;
use pgwire::messages::PgWireFrontendMessage as Frontend;
use pgwire::messages::simplequery::Query;
use pgwire::messages::startup::Startup;
use sqlx::Postgres;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::support::{Result, Work, connect, folder, run};

/// Records a day that depends on the time zone, and one that depends on the date style.
const RECORD: &str = "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0,
    to_char(timestamptz '2026-01-31 23:30Z', 'Mon DD, ') || to_char(date '03/04/2026', 'Mon DD'))";

const AS_SQLX: &str = "Jan 31, Mar 04";
const IN_BERLIN: &str = "Feb 01, Apr 03";

/// Runs statements as tokio-postgres does, which sets neither default when it connects.
async fn run_plainly(url: &str, statements: &[&str]) -> Result {
    let (mut startup, mut input) = (Startup::new(), BytesMut::new());
    startup.parameters.insert("user".into(), "inbox".into());
    Frontend::Startup(startup).encode(&mut input).unwrap();
    for sql in statements {
        let query = Frontend::Query(Query::new((*sql).to_owned()));
        query.encode(&mut input).unwrap();
    }
    let mut socket = UnixStream::connect(folder(url).join(".s.PGSQL.5432")).await?;
    socket.write_all(&input).await?;
    socket.shutdown().await?;
    socket.read_to_end(&mut Vec::new()).await?;
    Ok(())
}

async fn record(url: String) -> Result {
    run_plainly(&url, &[RECORD]).await
}

/// Processes two messages on one session, in a database with German defaults. Returns what each has recorded.
async fn recorded_by(work: Work) -> Vec<String> {
    let sandbox = Postgres::fresh(10).await;
    let configure = "DO $$ BEGIN
        EXECUTE format('ALTER DATABASE %I SET timezone = ''America/Lima''', current_database());
        EXECUTE format('ALTER DATABASE %I SET datestyle = european', current_database());
        EXECUTE format('ALTER ROLE CURRENT_USER IN DATABASE %I SET timezone = ''Europe/Berlin''', current_database());
    END $$";
    sandbox.run(configure).await;
    let running = work.register(sandbox.inbox().concurrency(1)).start().await;
    for id in ["m-1", "m-2"] {
        sandbox.deliver(order(id)).await;
    }
    running.stop().await;
    assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
    let mut first = sandbox.ledger().await;
    let second = first.split_off(first.len() / 2);
    assert_eq!(first, second);
    first
}

#[tokio::test]
async fn each_driver_gets_its_own_defaults_and_the_handler_keeps_those_of_its_pool() {
    async fn drivers(url: String) -> Result {
        run_plainly(&url, &[RECORD]).await?;
        run(&mut connect(&url).await?, RECORD).await?;
        // Diesel connects like this.
        run_plainly(&url, &["SET TIME ZONE 'UTC'", RECORD]).await?;
        run_plainly(&url, &["BEGIN", RECORD, "ROLLBACK", RECORD]).await
    }
    let work = Work::new(|tx, _| {
        Box::pin(async move {
            lend(tx, drivers).await?;
            run(tx, RECORD).await
        })
    });
    let expected = [IN_BERLIN, AS_SQLX, "Jan 31, Apr 03", IN_BERLIN, AS_SQLX];
    assert_eq!(recorded_by(work).await, expected);
}

#[tokio::test]
async fn the_handler_has_its_own_defaults_after_a_loan_that_failed() {
    async fn fail(url: String) -> Result {
        record(url).await?;
        Err("out of stock".into())
    }
    let work = Work::new(|tx, _| {
        Box::pin(async move {
            lend(tx, fail).await.unwrap_err();
            run(tx, RECORD).await
        })
    });
    assert_eq!(recorded_by(work).await, [IN_BERLIN, AS_SQLX]);
}

#[tokio::test]
async fn a_setting_that_the_handler_has_changed_stays() {
    let work = Work::new(|tx, _| {
        Box::pin(async move {
            run(&mut *tx, "SET LOCAL TimeZone = 'America/Lima'").await?;
            lend(tx, record).await?;
            run(tx, &RECORD.replace("23:30", "01:00")).await
        })
    });
    assert_eq!(
        recorded_by(work).await,
        ["Jan 31, Apr 03", "Jan 30, Mar 04"]
    );
}

mod slow {
    use inbox_guarantees::servers::OwnServer;
    use inbox_guarantees::{Sandbox, eventually};
    use inbox_runtime::Tx;
    use sqlx::PgPool;

    use super::*;

    /// Changes the server's files, and returns what a loan of an ordinary role and one of a superuser record.
    async fn with_files(server: &OwnServer, zone: &str, log_zone: &str) -> Result<Vec<String>> {
        let admin = PgPool::connect(&server.url("POSTGRES_ADMIN_URL")).await?;
        for (name, value) in [("timezone", zone), ("log_timezone", log_zone)] {
            run(&admin, &format!("ALTER SYSTEM SET {name} = '{value}'")).await?;
        }
        run(&admin, "SELECT pg_reload_conf()").await?;
        let admin = Sandbox::on_pool(admin);
        eventually("the server has read its files", || async {
            admin.texts("SELECT current_setting('log_timezone')").await == [log_zone]
        })
        .await;
        let mut recorded = Vec::new();
        for variable in ["POSTGRES_URL", "POSTGRES_ADMIN_URL"] {
            let pool = PgPool::connect(&server.url(variable)).await?;
            let mut tx = Tx::for_test(&pool).await?;
            let create = "CREATE TEMP TABLE ledger (account text, amount int, msg_id text)";
            run(&mut tx, create).await?;
            lend(&mut tx, record).await?;
            let select = sqlx::query_scalar("SELECT left(msg_id, 6) FROM ledger");
            recorded.push(select.fetch_one(&mut tx).await?);
        }
        Ok(recorded)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_time_zone_in_the_servers_files_applies() -> Result {
        let server = OwnServer::start("postgres");
        // As initdb writes them.
        let stock = with_files(&server, "Europe/Berlin", "Europe/Berlin").await?;
        assert_eq!(stock, ["Feb 01"; 2]);
        // Only a privileged role can see the difference.
        let edited = with_files(&server, "Europe/Berlin", "UTC").await?;
        assert_eq!(edited, ["Jan 31", "Feb 01"]);
        Ok(())
    }
}
