//! Valid uses of the attribute, one per module. All are compiled, and some are also run.

// clippy does not recognize helpers as test code.
#![allow(clippy::expect_used)]

mod aliased_types;
mod batches;
mod cfg_off;
mod constants;
mod deny_lints;
mod deprecated_handler;
mod direct_call;
mod doc_comments;
mod error_types;
mod extractors;
mod from_runtime;
mod inside_function;
mod inside_macro_rules;
mod instrumented;
mod minimal;
mod no_prelude;
mod odd_forms;
mod options;
mod other_attributes;
mod other_crates;
mod parameter_patterns;
mod places;
mod raw_identifiers;
mod return_types;
mod shadowed_names;
mod visibility;

use inbox_core::__internal::{CallError, ConsumerName, Handler, StateMap};
use inbox_core::extract::Incoming;
use inbox_core::{Envelope, MessageId, Tx};
use sqlx::{Sqlite, SqlitePool};

const ORDER: &str = r#"{"account": "a-1", "amount_cents": 250}"#;

/// Delivers a message to a handler as the runtime does, in a transaction on an empty database.
async fn deliver<H: Handler<Db = Sqlite>>(
    handler: H,
    payload: &'static str,
    state: &StateMap,
) -> Result<(), CallError> {
    deliver_all(handler, &[payload], state).await
}

/// Delivers the messages `m-1`, `m-2` and so on in one call.
async fn deliver_all<H: Handler<Db = Sqlite>>(
    handler: H,
    payloads: &[&'static str],
    state: &StateMap,
) -> Result<(), CallError> {
    let pool = SqlitePool::connect("sqlite::memory:")
        .await
        .expect("a database in memory");
    let mut tx = Tx::for_test(&pool).await.expect("a transaction");
    let consumer = ConsumerName::new(handler.spec().consumer).expect("a consumer name");
    let messages: Vec<(Envelope, MessageId)> = (1..)
        .zip(payloads)
        .map(|(number, payload)| {
            let id = format!("m-{number}");
            let envelope = Envelope::new(*payload).id(id.clone());
            (envelope, MessageId::new(&id).expect("a message id"))
        })
        .collect();
    let incoming: Vec<Incoming<'_>> = messages
        .iter()
        .map(|(envelope, id)| Incoming::new(envelope, id, consumer.as_str(), "orders", 1, state))
        .collect();
    handler.call(&incoming, &mut tx).await.map(drop)
}
