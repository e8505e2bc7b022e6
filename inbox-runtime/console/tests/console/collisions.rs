//! What the CLI tells an operator whose producer gave many events one id.

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, order};
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

use crate::cli::{inbox, url_of};

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_commands_apply_each_event_once() {
    let sandbox = Postgres::fresh(10).await;
    let url = &url_of(&sandbox);
    let run = async |amounts: &[i64]| {
        let running = sandbox
            .inbox()
            .register(charge::handler())
            .fast_polls()
            .start()
            .await;
        for amount in amounts {
            let body = format!(r#"{{"account":"acc-1","amount":{amount}}}"#);
            sandbox.deliver(order("m-1").with_body(body)).await;
        }
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
    };
    run(&[1, 10, 100, 1000]).await;
    let causes = inbox(url, "dead-letters causes", 0).await;
    assert!(causes.contains("with that id is then dropped"), "{causes}");

    let shown = inbox(url, "dead-letters show 1", 0).await;
    let (_, commands) = shown.split_once("`inbox dead-letters replay ").unwrap();
    let (bulk, rest) = commands.split_once('`').unwrap();
    assert!(
        rest.contains("replay 1 --force") && rest.contains("a mere copy"),
        "{shown}"
    );
    let bulk = format!("dead-letters replay {bulk}");
    let prompt = inbox(url, &bulk, 1).await;
    assert!(
        prompt.contains("3 dead letters") && prompt.contains("only a retry"),
        "{prompt}"
    );
    inbox(url, &format!("{bulk} --yes"), 0).await;
    let shown = inbox(url, "dead-letters show 1", 0).await;
    assert!(!shown.contains("replayed and processed"), "{shown}");
    run(&[]).await;

    // One id has one waiting row, so each command queues only its first dead letter.
    for (numbers, left) in [("1 2 3", "2 3"), ("2 3", "3")] {
        let output = inbox(
            url,
            &format!("dead-letters replay {numbers} --force --yes"),
            1,
        )
        .await;
        let next = format!("`inbox dead-letters replay {left} --force`");
        assert!(
            output.contains(&next) && output.contains("Do not repeat"),
            "{output}"
        );
        run(&[]).await;
    }
    inbox(url, "dead-letters replay 3 --force --yes", 0).await;
    run(&[]).await;
    assert_eq!(sandbox.balance("acc-1").await, 1111);
    let prompt = inbox(url, "dead-letters replay 1 2 3 --force", 1).await;
    assert!(prompt.contains("already replayed"), "{prompt}");
}
