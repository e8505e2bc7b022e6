//! Charges every order once and writes one receipt for it, even if you kill the processes.
//!
//! ```text
//! produce: shop ─► outbox, broker, inbox ─► consume: billing ─► outbox, broker, inbox ─► receipts
//! ```
//!
//! The example needs a PostgreSQL server and a broker. It creates its own tables and queues (or topics, or streams).
//!
//! ```text
//! export DATABASE_URL=postgres://user:password@localhost:5432/app
//! export AMQP_URL=amqp://guest:guest@localhost:5672/%2f
//! ```
//!
//! `--broker` selects another broker, and `--help` lists them. Only the code in `broker/` differs between them.
//! Brokers keep ids in different places, so use a new database when you switch.
//!
//! Start the consumer in one terminal. `--slow` gives you time to kill it:
//!
//! ```text
//! cargo run -p billing -- consume --slow
//! ```
//!
//! Set `RUST_LOG=inbox_runtime=debug` to log each message.
//!
//! In another terminal, produce orders and kill the consumer, using the process id that it printed:
//!
//! ```text
//! cargo run -p billing -- produce 1000
//! kill -9 PID
//! ```
//!
//! Restart the consumer. You can kill it, or the servers, as often as you like. When it has caught up, run:
//!
//! ```text
//! cargo run -p billing -- check 1000
//! ```
//!
//! The check finds no duplicates and no missing orders. Each order is derived from its number, so you can also kill and
//! restart `produce`, and `check` can compute the expected result independently.

mod broker;
mod consume;
mod produce;

use std::process::ExitCode;

use broker::{Broker, NAMES};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{ConnectOptions as _, PgPool};

const HELP: &str = "\
Orders, billing and receipts in a chain, on PostgreSQL and a broker of your choice.

usage: billing COMMAND [--broker NAME]

  consume [--slow]   charge orders and write receipts until Ctrl-C; creates the queues and tables
  produce COUNT      place and publish orders 1 to COUNT, skipping any that exist
  check COUNT        check that orders 1 to COUNT were each processed exactly once

environment: DATABASE_URL, and for consume and produce the broker's address
exit status: 0 on success, 1 if the check found a difference, 2 on other errors";

/// The event that the shop publishes and billing forwards.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct OrderPlaced {
    order: String,
    account: String,
    amount_cents: i64,
}

impl OrderPlaced {
    /// Derives an order from the shop's name and the order's number.
    fn numbered(shop: &str, number: u32) -> Self {
        Self {
            order: format!("{shop}-{number:06}"),
            account: format!("account-{}", number % 10),
            amount_cents: 100 + i64::from(number) * 37 % 9_900,
        }
    }
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    let mut args: Vec<&str> = args.iter().map(String::as_str).collect();
    let broker = match chosen_broker(&mut args) {
        Ok(broker) => broker,
        Err(problem) => return failed(&problem),
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return failed(&format!("cannot start the tokio runtime: {error}")),
    };
    let answer = match args.as_slice() {
        ["consume"] => runtime.block_on(consume::consume(&*broker, false)),
        ["consume", "--slow"] => runtime.block_on(consume::consume(&*broker, true)),
        ["produce", count] => match number_of_orders(count) {
            Ok(count) => runtime.block_on(produce::produce(&*broker, count)),
            Err(problem) => Err(problem),
        },
        ["check", count] => match number_of_orders(count) {
            Ok(count) => runtime.block_on(check(count)),
            Err(problem) => Err(problem),
        },
        ["--help" | "-h"] => {
            print!("{HELP}\n\n{NAMES}");
            Ok(true)
        }
        [] => Err(format!("missing command\n\n{HELP}")),
        other => Err(format!("unknown command `{}`\n\n{HELP}", other.join(" "))),
    };
    match answer {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(problem) => failed(&problem),
    }
}

/// Removes `--broker NAME` from the arguments and returns that broker.
fn chosen_broker(args: &mut Vec<&str>) -> Result<Box<dyn Broker>, String> {
    let Some(place) = args.iter().position(|arg| *arg == "--broker") else {
        return broker::named("rabbitmq");
    };
    let name = args
        .get(place + 1)
        .ok_or_else(|| format!("--broker needs a name\n\n{NAMES}"))?;
    let broker = broker::named(name)?;
    args.drain(place..place + 2);
    Ok(broker)
}

fn failed(problem: &str) -> ExitCode {
    eprintln!("error: {problem}");
    ExitCode::from(2)
}

fn number_of_orders(text: &str) -> Result<u32, String> {
    text.parse()
        .ok()
        .filter(|count| (1..=100_000).contains(count))
        .ok_or_else(|| format!("the number of orders `{text}` is not an integer from 1 to 100000"))
}

fn environment(name: &str, example: &str) -> Result<String, String> {
    match std::env::var(name) {
        Ok(value) if !value.trim().is_empty() => Ok(value),
        Ok(_) | Err(std::env::VarError::NotPresent) => Err(format!(
            "{name} is not set\n  help: export {name}={example}"
        )),
        Err(std::env::VarError::NotUnicode(_)) => Err(format!("{name} is not UTF-8 text")),
    }
}

/// Connects to the database and creates this example's tables.
async fn database() -> Result<PgPool, String> {
    let example = "postgres://user:password@localhost:5432/app";
    let url = environment("DATABASE_URL", example)?;
    let options: PgConnectOptions = url.parse().map_err(|error| {
        format!(
            "DATABASE_URL is not a PostgreSQL URL: {error}\n  help: export DATABASE_URL={example}"
        )
    })?;
    let place = format!(
        "PostgreSQL at {}:{}",
        options.get_host(),
        options.get_port()
    );
    // A pool keeps retrying, so connect directly first to report an unreachable server immediately.
    if let Err(error) = options.connect().await {
        return Err(format!(
            "cannot connect to {place}: {error}\n  help: check DATABASE_URL, and that the server is running"
        ));
    }
    let tables = async {
        // Four workers, the relay, and one connection for maintenance.
        let pool = PgPoolOptions::new()
            .max_connections(6)
            .connect_with(options)
            .await?;
        sqlx::raw_sql(include_str!("tables.sql"))
            .execute(&pool)
            .await?;
        Ok::<_, sqlx::Error>(pool)
    };
    tables
        .await
        .map_err(|error| format!("cannot create the example's tables on {place}: {error}"))
}

/// Returns the shop's name. It is random per database, so order ids differ from any that are left in the broker.
async fn shop(pool: &PgPool) -> Result<String, String> {
    let name = sqlx::query_scalar("SELECT name FROM example_shop_name")
        .fetch_one(pool)
        .await;
    name.map_err(|error| format!("cannot read the database: {error}"))
}

/// Compares the database with the expected result, which is computed from the order numbers alone.
async fn check(count: u32) -> Result<bool, String> {
    let pool = database().await?;
    let shop = shop(&pool).await?;
    let orders = Vec::from_iter((1..=count).map(|number| OrderPlaced::numbered(&shop, number)));
    let expected: i64 = orders.iter().map(|order| order.amount_cents).sum();
    let ids: Vec<&str> = orders.iter().map(|order| order.order.as_str()).collect();
    let found = async {
        let ledger: (i64, i64, i64) = sqlx::query_as(
            "SELECT count(*), count(DISTINCT order_id), COALESCE(sum(amount_cents), 0)::bigint \
             FROM example_ledger WHERE order_id = ANY($1)",
        )
        .bind(&ids)
        .fetch_one(&pool)
        .await?;
        let receipts: (i64, i64) = sqlx::query_as(
            "SELECT count(*), count(DISTINCT order_id) FROM example_receipts WHERE order_id = ANY($1)",
        )
        .bind(&ids)
        .fetch_one(&pool)
        .await?;
        // Sum over all orders, including earlier runs, because they share the accounts.
        let balances: (i64, i64) = sqlx::query_as(
            "SELECT (SELECT COALESCE(sum(balance_cents), 0)::bigint FROM example_accounts), \
             (SELECT COALESCE(sum(amount_cents), 0)::bigint FROM example_ledger)",
        )
        .fetch_one(&pool)
        .await?;
        Ok::<_, sqlx::Error>((ledger, receipts, balances))
    };
    let ((rows, charged, sum), (receipts, receipted), (balances, ledger)) = found
        .await
        .map_err(|error| format!("cannot read the database: {error}"))?;
    let count = i64::from(count);
    println!("            orders   missing  repeated");
    println!(
        "charged   {charged:>8}  {:>8}  {:>8}",
        count - charged,
        rows - charged
    );
    println!(
        "receipts  {receipted:>8}  {:>8}  {:>8}",
        count - receipted,
        receipts - receipted
    );
    println!("ledger    {sum:>8} cents, expected {expected}");
    println!("balances  {balances:>8} cents, ledger total {ledger}");
    let doubled = rows > charged || receipts > receipted;
    let missing = charged < count || receipted < count;
    if doubled {
        println!("\nWRONG: an order was processed twice.");
    } else if missing {
        println!("\nSome orders are missing. Run `produce {count}`, and let a consumer catch up.");
    } else if sum != expected || balances != ledger {
        println!("\nWRONG: the sums differ.");
    } else {
        println!("\nEvery order was charged once and has one receipt.");
    }
    Ok(!doubled && !missing && sum == expected && balances == ledger)
}
