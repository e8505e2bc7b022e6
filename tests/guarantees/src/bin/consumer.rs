//! Runs an inbox on RabbitMQ or Kafka in a separate process, so that tests can kill it and start another.
//!
//! The only argument is [`Orders`] as JSON. The process prints each fail point that it reaches. A line on stdin
//! releases it from a fail point, and closing stdin shuts it down.

use std::io::BufRead as _;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use inbox_guarantees::child::{Orders, die, number, say};
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::kafka::quick;
use inbox_guarantees::{OrderPlaced, bill, mysql_pool, on_each_database, sqlite_pool};
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Tx, inbox_handler};
use sqlx::postgres::PgPoolOptions;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The number of unacknowledged deliveries per process.
const PREFETCH: usize = 8;

/// The prefetch when there is a backlog.
const PREFETCH_UNDER_LOAD: usize = 24;

on_each_database!(
    /// Bills the order, and injects the faults that [`Orders`] specifies.
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(orders): State<Arc<Orders>>,
    ) -> Result<(), HandlerError> {
        say(format_args!("entered {id}"));
        bill!(Db, order, id, tx);
        if orders.killer.as_deref() == Some(id.as_str()) {
            // Gives other messages time to be in flight too.
            tokio::time::sleep(Duration::from_millis(50)).await;
            die();
        }
        if orders.long_statement {
            say(format_args!("in a statement {id}"));
            sqlx::query::<Db>(long_statement(<Db as sqlx::Database>::NAME))
                .execute(&mut *tx)
                .await?;
        }
        // Long enough for the other copies to block on the claim.
        tokio::time::sleep(Duration::from_millis(if orders.under_load {
            2
        } else {
            200
        }))
        .await;
        if let Some(file) = &orders.first_fails
            && std::fs::File::create_new(file).is_ok()
        {
            return Err("the first one fails".into());
        }
        Ok(())
    }

    /// Like `charge`, in stored mode.
    #[inbox_handler(
        consumer = "billing",
        mode = "stored",
        order_by = "payload:/account",
        max_attempts = 3
    )]
    async fn charge_later(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        orders: State<Arc<Orders>>,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id, orders).await
    }

    /// A second consumer of the same messages.
    #[inbox_handler(consumer = "notifications")]
    async fn notify(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        say(format_args!("entered {id}"));
        let order = OrderPlaced {
            account: "acc-2".to_owned(),
            ..order
        };
        bill!(Db, order, id, tx);
        Ok(())
    }

    pub(super) async fn run(pool: sqlx::Pool<Db>, orders: Arc<Orders>) -> Result<(), Failure> {
        let (shutdown, go) = listen();
        let broker = RabbitMq::new(&orders.amqp);
        let hook = {
            let orders = Arc::clone(&orders);
            move |point: FailPoint, id: &str| {
                say(format_args!("step {} {id}", number(point)));
                if orders.die_at == Some(number(point)) {
                    die();
                }
                if orders.wait_at == Some(number(point)) {
                    go.wait();
                }
            }
        };
        let inbox = Inbox::builder(pool);
        let inbox = match &orders.kafka {
            Some(brokers) => inbox.source("orders", quick(brokers, &orders.queue, &orders.queue)),
            None => inbox.source("orders", broker.queue(&orders.queue)),
        };
        let inbox = inbox
            .state(Arc::clone(&orders))
            .prefetch(if orders.under_load {
                PREFETCH_UNDER_LOAD
            } else {
                PREFETCH
            })
            .claim_timeout(Duration::from_secs(5))
            // With `first_fails`, the failed message must not be parked, because another copy retries it.
            .retry(
                RetryPolicy::default().max_delay_in_memory(Duration::from_secs(
                    if orders.first_fails.is_some() { 60 } else { 1 },
                )),
            )
            .shutdown_timeout(Duration::from_secs(if orders.no_grace { 0 } else { 25 }))
            .on_fail_point(hook);
        let inbox = if orders.notifications {
            inbox.serve(notify::handler())
        } else if orders.stored {
            inbox
                .serve(charge_later::handler())
                .lease(Duration::from_secs(1))
                .poll_interval(Duration::from_millis(50))
        } else {
            inbox.serve(charge::handler())
        };
        let stopped = inbox
            .build()
            .await?
            .run_until(async {
                let _ = shutdown.await;
            })
            .await;
        say(format_args!("stopped, {} nacked", stopped.nacked));
        Ok(())
    }
);

/// Returns a statement that runs for at least a minute.
fn long_statement(database: &str) -> &'static str {
    match database {
        "PostgreSQL" => "SELECT pg_sleep(60)",
        "MySQL" => "SELECT SLEEP(60)",
        _ => {
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000000000) \
             SELECT max(i) FROM n"
        }
    }
}

/// A one-time latch that releases all waiting threads.
#[derive(Clone, Default)]
struct Go(Arc<(Mutex<bool>, Condvar)>);

impl Go {
    fn give(&self) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.0.1.notify_all();
    }

    fn wait(&self) {
        let given = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        let _given = self.0.1.wait_while(given, |given| !*given);
    }
}

/// Reads stdin, and returns the shutdown signal and the latch.
fn listen() -> (oneshot::Receiver<()>, Go) {
    let go = Go::default();
    let (shut_down, shutdown) = oneshot::channel();
    std::thread::spawn({
        let go = go.clone();
        move || {
            for _line in std::io::stdin().lock().lines().map_while(Result::ok) {
                go.give();
            }
            go.give();
            let _ = shut_down.send(());
        }
    });
    (shutdown, go)
}

#[tokio::main(worker_threads = 8)]
async fn main() -> Result<(), Failure> {
    tracing_subscriber::fmt()
        .with_env_filter(std::env::var("RUST_LOG").unwrap_or_else(|_| "off".to_owned()))
        .with_writer(std::io::stderr)
        .init();
    // Catches SIGXFSZ, so that exceeding the file size limit fails the write instead of killing the process.
    let _caught = signal(SignalKind::from_raw(25))?;
    let orders = std::env::args().nth(1).ok_or("orders as JSON, please")?;
    let orders: Arc<Orders> = Arc::new(serde_json::from_str(&orders)?);
    if orders.database.starts_with("postgres") {
        let pool = PgPoolOptions::new()
            .max_connections(7)
            .connect(&orders.database)
            .await?;
        postgres::run(pool, orders).await
    } else if orders.database.starts_with("mysql") {
        let pool = mysql_pool(orders.database.parse()?, 7).await;
        mysql::run(pool, orders).await
    } else {
        let pool = sqlite_pool(orders.database.as_ref(), 4).await;
        sqlite::run(pool, orders).await
    }
}
