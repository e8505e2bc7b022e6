//! On PostgreSQL, a transaction that begins in the round trip of a COMMIT does not inherit the wrong modes.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::__internal::Isolation::{self, ReadCommitted, Serializable};
use inbox_guarantees::{TestDatabase as _, order};
use inbox_runtime::testing::storage::{
    Begin, Claim, ClaimKey, ClaimOutcome, Claims, CommitOutcome, CommitRequest, HistoryLookup,
    Session, StoredId, inspect,
};
use sqlx::{Executor as _, Postgres};

/// Processes one message at each level, and claims it with the previous commit. Every handler ends with `last`.
async fn process_in_a_row(levels: &[Isolation], last: &'static str) {
    let sandbox = Postgres::fresh(2).await;
    let config = Arc::new(inspect(&sandbox.pool).await.unwrap());
    let mut session = Session::open(&sandbox.pool, Arc::clone(&config))
        .await
        .unwrap();
    let ids = Vec::from_iter((0..levels.len()).map(|number| format!("m-{number}")));
    let keys = Vec::from_iter(
        ids.iter()
            .map(|id| ClaimKey::new("billing", StoredId::from_encoded(id))),
    );
    let done = |number: usize| CommitRequest {
        keys: &keys[number..=number],
        leases: &[],
        have_failures: false,
        isolation: levels[number],
    };
    for (number, &isolation) in levels.iter().enumerate() {
        let message = order(&ids[number]);
        let claims = Claims {
            begin: &Begin {
                isolation,
                lock_timeout: Duration::from_secs(5),
                idle_timeout: Duration::from_secs(60),
            },
            claims: &[Claim::new(keys[number], &message).looking_up(HistoryLookup::AnyDeadLetter)],
            fails_on_lock: false,
        };
        let claimed = match number.checked_sub(1).map(done) {
            None => session.claim(&claims).await,
            Some(previous) => match session.fence_and_commit(&previous, Some(&claims)).await {
                (CommitOutcome::Committed, Some(claimed)) => claimed,
                other => panic!("{other:?}"),
            },
        };
        assert!(matches!(claimed.unwrap()[..], [ClaimOutcome::Won { .. }]));
        let level: String = sqlx::query_scalar("SHOW transaction_isolation")
            .fetch_one(session.tx())
            .await
            .unwrap();
        assert_eq!(level.to_uppercase(), isolation.as_sql(), "m-{number}");
        sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, $1)")
            .bind(&ids[number])
            .execute(session.tx())
            .await
            .unwrap();
        session.tx().execute(last).await.unwrap();
    }
    let _ = session.fence_and_commit(&done(ids.len() - 1), None).await;
    for id in &ids {
        sandbox.assert_stored_once(id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_transaction_has_its_own_isolation_level() {
    let levels = [ReadCommitted, Serializable, Serializable, ReadCommitted];
    process_in_a_row(&levels.repeat(2), "SAVEPOINT unreleased").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_ends_read_only_does_not_fail_the_next_claim() {
    process_in_a_row(&[ReadCommitted; 3], "SET TRANSACTION READ ONLY").await;
}
