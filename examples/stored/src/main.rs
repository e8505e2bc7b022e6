//! A bad week for a slow service in stored mode: a crash, a blocked ordering key, and a wrong tax rate.
//!
//! ```text
//! cargo run -p stored
//! ```
//!
//! The service is in `service.rs`. This file simulates the incidents and the operator's responses.

mod books;
mod service;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use inbox_runtime::admin::{Admin, Filter, Operator, RerunRequest};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::schema::Tables;
use inbox_runtime::{BoxError, Envelope, Inbox};
use serde_json::json;
use sqlx::Sqlite;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::books::{Books, CUSTOMERS};
use crate::service::{RENDERING, Rates, release, worker};

const FIRST: Rates = &[("DE", 16)];
const WITH_AUSTRIA: Rates = &[("DE", 16), ("AT", 20)];
const RIGHT: Rates = &[("DE", 19), ("AT", 20)];

/// Holds the database path in the child process that will be killed.
const CHILD: &str = "STORED_EXAMPLE_CHILD";

/// Both processes fail if they run longer than this.
const TIME_LIMIT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    match std::env::var_os(CHILD) {
        None => timeout(TIME_LIMIT, week()).await?,
        Some(file) => timeout(TIME_LIMIT, receive_orders(file.as_ref())).await?,
    }
}

async fn week() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("invoices.db");
    let mut books = Books::open(&file).await?;
    let operator = Admin::open(books.pool.clone(), &Tables::default())
        .await?
        .as_operator("grace");

    crash(&mut books, &file).await?;
    blocked_key(&mut books, &operator).await?;
    rerun(&mut books, &operator).await?;
    books.check(8 * 119 + 120).await
}

/// Runs in the child process. Its in-memory broker dies with it, so the orders survive only in the database.
async fn receive_orders(file: &Path) -> Result<(), BoxError> {
    let broker = MemoryBroker::new();
    for number in 1..=3 {
        for customer in CUSTOMERS {
            let id = format!("{customer}-{number}");
            let country = if id == "bob-2" { "AT" } else { "DE" };
            let order =
                json!({ "customer": customer, "number": number, "country": country, "net": 100 });
            broker.publish("orders", Envelope::new(order.to_string()).id(id));
        }
    }
    let inbox = release(&Books::open(file).await?.pool, FIRST)
        .source("orders", broker.queue("orders"))
        .prefetch(16)
        .build()
        .await?;
    run_during(inbox, async {
        broker.until_idle().await;
        println!("All nine orders are stored and acked. The slow handler starts writing invoices:");
        std::future::pending().await
    })
    .await
}

async fn crash(books: &mut Books, file: &Path) -> Result<(), BoxError> {
    println!("Monday: three customers send three orders each.");
    let mut child = Command::new(std::env::current_exe()?)
        .env(CHILD, file)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = child.stdout.take().ok_or("the service has no output")?;
    let acked = BufReader::new(output).lines().next_line().await?;
    println!("{}", acked.ok_or("the service did not start")?);

    books.watch(2).await?;
    sleep(RENDERING / 2).await;
    child.kill().await?;
    println!(
        "The process is killed in the middle of an invoice ({}).",
        child.wait().await?
    );
    Ok(())
}

async fn blocked_key(
    books: &mut Books,
    operator: &Admin<Sqlite, Operator>,
) -> Result<(), BoxError> {
    println!(
        "\nTuesday: a new process takes over. The interrupted order is retried when its lease expires."
    );
    let inbox = worker(&books.pool, FIRST).build().await?;
    let blocked = run_during(inbox, async {
        books.watch(5).await?;
        loop {
            match operator
                .messages()
                .blocked(&Filter::new())
                .await?
                .entries
                .pop_if(|key| !key.is_retrying)
            {
                Some(key) => return Ok(key),
                None => sleep(RENDERING).await,
            }
        }
    })
    .await?;
    let letter = blocked
        .dead_letter
        .ok_or("the blocking message has no dead letter")?;
    println!(
        "Customer {} is blocked at {} ({}), with {} more waiting.",
        blocked.ordering_key, blocked.message_id, letter.failure, blocked.blocked_messages
    );

    println!(
        "\nWednesday: a new release adds Austria's tax rate, and the operator unblocks that customer."
    );
    let inbox = worker(&books.pool, WITH_AUSTRIA).build().await?;
    operator.messages().resume(blocked.head).await?;
    run_during(inbox, books.watch(2)).await
}

async fn rerun(books: &mut Books, operator: &Admin<Sqlite, Operator>) -> Result<(), BoxError> {
    println!("\nThursday: Germany's rate is 19%, not 16%. A new release fixes it.");
    let orders = Filter::new().consumer("invoices");
    let inbox = worker(&books.pool, RIGHT).build().await?;

    let request = RerunRequest::new("tax-19", "the German rate was wrong");
    println!(
        "\nFriday: {}.",
        operator.messages().rerun(&orders, request, |_| {}).await?
    );
    run_during(inbox, books.watch(9)).await?;
    println!(
        "The same rerun again, by mistake: {}.",
        operator.messages().rerun(&orders, request, |_| {}).await?
    );
    Ok(())
}

/// Runs the inbox until `scene` finishes, then shuts it down.
async fn run_during<T>(
    inbox: Inbox<Sqlite>,
    scene: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, BoxError> {
    let mut result = Err("the inbox stopped unexpectedly".into());
    inbox.run_until(async { result = scene.await }).await;
    result
}
