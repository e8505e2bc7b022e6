//! Messages that no driver sends.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use inbox_guarantees::TestDatabase as _;
use inbox_lend::lend;
use inbox_runtime::Tx;
use pgwire::messages::PgWireFrontendMessage as Frontend;
use pgwire::messages::extendedquery::{Bind, Close, Describe, Execute, Flush, Parse, Sync};
use pgwire::messages::simplequery::Query;
use pgwire::messages::startup::Startup;
use sqlx::Postgres;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::support::{folder, write};

fn any_message(random: &mut fastrand::Rng) -> Frontend {
    const TEXTS: [&str; 9] = [
        "",
        "BEGIN",
        "COMMIT",
        "ROLLBACK",
        "SAVEPOINT a",
        "SELECT $1",
        "SELECT 1; END",
        "SELECT 'é'",
        "$é",
    ];
    let (text, count) = (random.choice(TEXTS).unwrap().to_owned(), random.usize(..3));
    let (name, target) = (
        (random.u8(..8) == 0).then(|| "a".to_owned()),
        random.choice(*b"SPx").unwrap(),
    );
    match random.u8(..12) {
        0 | 1 => Frontend::Query(Query::new(text)),
        2 | 3 => Frontend::Parse(Parse::new(name, text, vec![23; count])),
        4 | 5 => {
            let values = vec![random.bool().then_some(Bytes::from_static(&[0; 4])); count];
            Frontend::Bind(Bind::new(None, name, vec![1], values, vec![1]))
        }
        6 => Frontend::Describe(Describe::new(target, name)),
        7 | 8 => Frontend::Execute(Execute::new(name, random.i32(-1..3))),
        9 => Frontend::Close(Close::new(target, name)),
        10 => Frontend::Flush(Flush::new()),
        _ => Frontend::Sync(Sync::new()),
    }
}

async fn assert_harmless(seeds: Range<u64>) {
    let sandbox = Postgres::fresh(2).await;
    for seed in seeds {
        let (mut random, mut input) = (fastrand::Rng::with_seed(seed), BytesMut::new());
        let mut startup = Startup::new();
        startup.parameters.insert("user".into(), "inbox".into());
        Frontend::Startup(startup).encode(&mut input).unwrap();
        for _ in 0..30 {
            any_message(&mut random).encode(&mut input).unwrap();
        }
        for _ in 0..seed % 4 {
            let position = random.usize(..input.len());
            input[position] = random.u8(..);
        }
        let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
        write(&mut tx, "uncommitted").await.unwrap();
        let loan = lend(&mut tx, async |url| {
            let mut socket = UnixStream::connect(folder(&url).join(".s.PGSQL.5432")).await?;
            socket.write_all(&input).await?;
            socket.shutdown().await?;
            Ok(socket.read_to_end(&mut Vec::new()).await?)
        });
        drop(loan.await);
    }
    assert_eq!(sandbox.ledger_total().await, 0);
}

#[tokio::test]
async fn no_input_makes_the_loan_panic_or_commit() {
    assert_harmless(0..150).await;
}

mod slow {
    #[tokio::test]
    async fn no_further_input_makes_the_loan_panic_or_commit() {
        super::assert_harmless(150..500).await;
    }
}
