use super::Completion;

const FIELDS: &[&str] = &["account", "amount_cents"];
const TRANSACTION: &[&str] = &["savepoint"];

pub(crate) const COMPLETIONS: &[Completion] = &[
    Completion {
        name: "the message at the end of the body",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    order.$0
}
"#,
        offered: FIELDS,
    },
    Completion {
        name: "the message in an unclosed call",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    sqlx::query("UPDATE accounts SET balance = balance - $1").bind(order.$0
}
"#,
        offered: FIELDS,
    },
    Completion {
        name: "the message in a body without its end",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    if order.amount_cents > 0 {
        order.$0
"#,
        offered: FIELDS,
    },
    Completion {
        name: "the transaction above more code",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    tx.$0
    Ok(())
}
"#,
        offered: TRANSACTION,
    },
    Completion {
        name: "the value in an extractor's pattern",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, State(rates): State<Rates>) -> Result<(), HandlerError> {
    rates.$0
}
"#,
        offered: &["percent"],
    },
    Completion {
        name: "the message after an unknown option",
        text: r#"
#[inbox_handler(consumr = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    order.$0
}
"#,
        offered: FIELDS,
    },
    Completion {
        name: "the message under a parameter without a type",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, id: ) -> Result<(), HandlerError> {
    order.$0
}
"#,
        offered: FIELDS,
    },
    Completion {
        name: "the message under half a type",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, rates: State<) -> Result<(), HandlerError> {
    order.$0
}
"#,
        offered: FIELDS,
    },
    Completion {
        name: "the message of a handler without a transaction",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced) -> Result<(), HandlerError> {
    order.$0
}
"#,
        offered: FIELDS,
    },
    Completion {
        name: "the handler of a half-typed function",
        text: r#"
mod billing {
    use super::*;

    #[inbox_handler(consumer = "billing")]
    pub async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
        order.
    }
}
use billing::charge;

fn register() {
    charge::$0
}
"#,
        offered: &["handler", "process"],
    },
    Completion {
        name: "the handler of a rejected function",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced) -> Result<(), HandlerError> {
    Ok(())
}

fn register() {
    charge::$0
}
"#,
        offered: &["handler", "process"],
    },
    Completion {
        name: "what a direct call returns",
        text: r#"
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Ok(())
}

async fn test(order: OrderPlaced, tx: &mut Tx<Postgres>) {
    charge(order, tx).await.$0
}
"#,
        offered: &["is_ok", "map_err"],
    },
    Completion {
        name: "a message of a batch",
        text: r#"
#[inbox_handler(consumer = "billing", batch(max = 100, linger = "5ms"))]
async fn post(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    for order in &orders {
        order.$0
"#,
        offered: &["id", "account", "amount_cents"],
    },
    Completion {
        name: "a batch under a half-typed option",
        text: r#"
#[inbox_handler(consumer = "billing", batch(max = ))]
async fn post(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    orders.$0
}
"#,
        offered: &["iter", "len"],
    },
];
