//! The service that the kill test ends again and again. Each start receives every message, as if no ack had arrived.

use std::time::Duration;

use inbox_drivers::{Driver, Entry, Result, Usage};
use inbox_lend::lend;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::{Envelope, Inbox, MessageId, Tx, inbox_handler};
use sqlx09::{PgPool, Postgres};

const DRIVERS: [Driver; 3] = [Driver::DieselAsync, Driver::TokioPostgres, Driver::Sqlx];
const USAGES: [Usage; 4] = [
    Usage::Plain,
    Usage::Pool,
    Usage::Transaction,
    Usage::CustomType,
];

/// Books two entries, and sometimes fails or panics in between.
#[inbox_handler(consumer = "billing", max_attempts = 100)]
async fn charge(number: usize, tx: &mut Tx<Postgres>, id: MessageId) -> Result {
    let entry = Entry {
        id: id.as_str(),
        account: number as i64 % 10,
        amount: 1,
    };
    let driver = DRIVERS[number % DRIVERS.len()];
    lend(tx, async |url| {
        driver
            .book(&url, USAGES[number % USAGES.len()], entry)
            .await?;
        match fastrand::u8(..40) {
            0 => std::panic::resume_unwind(Box::new("a bug")),
            1..4 => Err("a dependency is unavailable".into()),
            _ => driver.book(&url, Usage::Transaction, entry).await,
        }
    })
    .await
}

#[tokio::main]
async fn main() -> Result {
    let [_, url, messages] = &Vec::from_iter(std::env::args())[..] else {
        return Err("expected a URL and a number of messages".into());
    };
    let broker = MemoryBroker::new();
    for number in 0..messages.parse::<usize>()? {
        broker.publish_copies(
            "orders",
            Envelope::json(&number)?.id(format!("m-{number}")),
            2,
        );
    }
    let retry = RetryPolicy::default().first_delay(Duration::from_millis(5));
    let inbox =
        Inbox::builder(PgPool::connect(url).await?).source("orders", broker.queue("orders"));
    let inbox = inbox
        .retry(retry)
        .register(charge::handler())
        .build()
        .await?;
    inbox.run_until(broker.until_idle()).await;
    Ok(())
}
