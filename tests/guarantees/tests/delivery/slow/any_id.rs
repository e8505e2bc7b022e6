//! Ids are opaque: any id is stored unchanged, and never matches a different id.

use std::collections::BTreeSet;

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase, bill, on_each_database, order};
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};

/// The documented maximum length of an id.
const LONGEST: usize = 255;

/// Strings that have a special meaning to a server, a driver or a parser.
const POINTED: &[&str] = &[
    "'",
    "''",
    "\\",
    "\\'",
    "\"",
    "\"\"",
    "$$",
    "$1",
    "$x$",
    ";",
    "--",
    "/*",
    "*/",
    "E'",
    "U&'\\0027'",
    "\r\n",
    "\t",
    "{",
    "}",
    ",",
    "\",\"",
    "NULL",
    "(",
    "');",
    "'; ROLLBACK; --",
    "\\x27",
    "\\047",
    "%s",
    "%27",
    "?",
    ":x",
    "\u{1}",
    "\u{7f}",
    "\u{85}",
    "\u{a0}",
    "\u{2019}",
    "\u{ff07}",
    "\u{fe00}",
    "\u{200b}",
    "\u{202e}",
    "\u{feff}",
    "\u{fffd}",
    "e\u{301}",
    "\u{e9}",
    "\u{1f4a3}",
    "\u{10ffff}",
    " ",
    "A",
    "a",
];

/// Generates ids of all lengths, including near misses: another case, an extra space, truncated or reversed.
fn ids(seed: u64) -> BTreeSet<String> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut ids = BTreeSet::new();
    for n in 0..150 {
        // Every third id has the maximum length in bytes.
        let length = if n % 3 == 0 {
            LONGEST
        } else {
            random.usize(1..60)
        };
        let mut id = String::new();
        loop {
            let piece = if random.bool() {
                random.choice(POINTED).copied().unwrap().to_owned()
            } else {
                random.char('\u{1}'..).to_string()
            };
            if id.len() + piece.len() > length {
                break;
            }
            id.push_str(&piece);
        }
        if n % 3 == 0 {
            id.extend(std::iter::repeat_n('z', LONGEST - id.len()));
        }
        let mut shorter = id.clone();
        shorter.pop();
        let next = [
            format!("{id} "),
            format!(" {id}"),
            id.to_ascii_uppercase(),
            id.chars().rev().collect(),
            shorter,
            id,
        ];
        // An id that ends with U+001F would look like one with a tenant, and is dead-lettered.
        let is_valid =
            |id: &String| id.len() <= LONGEST && !id.trim().is_empty() && !id.ends_with('\u{1f}');
        ids.extend(next.into_iter().filter(is_valid));
    }
    assert!(ids.iter().filter(|id| id.len() == LONGEST).count() >= 50);
    ids
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_id_is_stored_byte_for_byte_and_deduplicated_in_single_and_shared_transactions() {
        for together in [1, 16] {
            let seed = fastrand::u64(..);
            let ids = ids(seed);
            let sandbox = Db::fresh(3).await;
            for _ in 0..2 {
                for id in &ids {
                    sandbox.publish(order(id).message_type(id).correlation_id(id));
                }
                sandbox.broker.shuffle("orders", seed);
            }
            let inbox = sandbox
                .inbox()
                .register(charge::handler().messages_per_transaction(together))
                .concurrency(1)
                .prefetch(64);
            let running = inbox.start().await;
            sandbox.until_acked().await;
            running.stop().await;

            for (rows, sql) in [
                ("claims", "SELECT message_id FROM inbox_processed_messages"),
                ("ledger rows", "SELECT msg_id FROM ledger"),
            ] {
                let stored = sandbox.texts(sql).await;
                assert_eq!(
                    stored.len(),
                    ids.len(),
                    "{rows}, seed {seed}, {together} together"
                );
                let stored: BTreeSet<String> = stored.into_iter().collect();
                let missing: Vec<_> = ids.difference(&stored).collect();
                let foreign: Vec<_> = stored.difference(&ids).collect();
                assert!(
                    missing.is_empty() && foreign.is_empty(),
                    "{rows}, seed {seed}, {together} together: {missing:?} became {foreign:?}"
                );
            }
            assert_eq!(sandbox.dead_letters().await, [""; 0]);
            assert_eq!(
                sandbox.broker.settled().len(),
                2 * ids.len(),
                "each delivery is settled once"
            );
        }
    }
);
