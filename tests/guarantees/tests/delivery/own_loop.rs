//! The consumer loop that opens "Using your own consumer loop", in the documentation of `Processor`.

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{OrderPlaced, TestDatabase as _, assert_in_guide, bill, eventually, order};
use inbox_runtime::admin::Filter;
use inbox_runtime::extract::Attempt;
use inbox_runtime::{
    BoxError, Envelope, HandlerError, Inbox, MessageId, Outcome, ProcessRequest, Processor, Tx,
    inbox_handler, shutdown_signal,
};
use sqlx::{PgPool, Postgres};
use tokio::sync::mpsc::{
    UnboundedReceiver, UnboundedSender, WeakUnboundedSender, unbounded_channel,
};

// From ../reference/own-consumer-loop.md:

async fn run(pool: PgPool, queue: Queue) -> Result<(), BoxError> {
    let builder = Inbox::builder(pool).register(charge::handler());
    let inbox = builder.migrate_on_start().build().await?;
    let (processor, mut result) = (inbox.processor(), Ok(()));
    let consuming = async {
        tokio::select! {
            ended = consume(&processor, queue) => result = ended,
            () = shutdown_signal() => {}
        }
    };
    inbox.run_until(consuming).await; // runs the background tasks meanwhile
    result
}

async fn consume(processor: &Processor<Postgres>, mut queue: Queue) -> Result<(), BoxError> {
    while let Some(delivery) = queue.next().await {
        let envelope = Envelope::new(delivery.payload.clone());
        let envelope = envelope.id(&delivery.id).message_type(&delivery.kind);
        let request = ProcessRequest::new(envelope).redelivered(delivery.redelivered);
        match processor.process(request).await? {
            Outcome::Retry(delay) => queue.nack(delivery, delay).await?,
            _ => queue.ack(delivery).await?,
        }
    }
    Ok(())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("own_loop.rs"));
}

struct Delivery {
    id: String,
    kind: String,
    payload: Vec<u8>,
    redelivered: bool,
}

fn delivery(id: &str) -> Delivery {
    Delivery {
        id: id.to_owned(),
        kind: "OrderPlaced".to_owned(),
        payload: order(id).payload.to_vec(),
        redelivered: false,
    }
}

/// A broker's client, which ends when the test drops its sender.
struct Queue {
    deliveries: UnboundedReceiver<Delivery>,
    redeliveries: WeakUnboundedSender<Delivery>,
    acks: UnboundedSender<String>,
}

impl Queue {
    fn new(acks: UnboundedSender<String>) -> (UnboundedSender<Delivery>, Self) {
        let (sender, deliveries) = unbounded_channel();
        let queue = Self {
            deliveries,
            redeliveries: sender.downgrade(),
            acks,
        };
        (sender, queue)
    }

    async fn next(&mut self) -> Option<Delivery> {
        self.deliveries.recv().await
    }

    async fn ack(&self, delivery: Delivery) -> Result<(), BoxError> {
        Ok(self.acks.send(delivery.id)?)
    }

    async fn nack(&self, mut delivery: Delivery, _: std::time::Duration) -> Result<(), BoxError> {
        delivery.redelivered = true;
        Ok(self.redeliveries.upgrade().unwrap().send(delivery)?)
    }
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    let accounts = sqlx::query_scalar("SELECT count(*) FROM accounts WHERE id = 'new'");
    match (id.as_str(), attempt.0, accounts.fetch_one(tx).await?) {
        ("flaky", 1, _) => Err("the bank is down".into()),
        ("rejected", _, 0_i64) => Err(HandlerError::reject("no such account")),
        _ => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_takes_effect_once_and_a_replay_runs_in_the_background() {
    let sandbox = Postgres::fresh(10).await;
    let (acks, acked) = unbounded_channel();
    let (sender, queue) = Queue::new(acks);
    let running = tokio::spawn(run(sandbox.pool.clone(), queue));
    for id in ["twice", "twice", "flaky", "rejected"] {
        sender.send(delivery(id)).unwrap();
    }
    eventually("every delivery is acked", || async { acked.len() == 4 }).await;
    assert_eq!(sandbox.ledger_total().await, 2);

    sandbox
        .run("INSERT INTO accounts (id, balance) VALUES ('new', 0)")
        .await;
    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    admin.dead_letters().replay_all(&all, drop).await.unwrap();
    sandbox.until_count(3, "ledger").await;
    drop(sender);
    running.await.unwrap().unwrap();
    for id in ["twice", "flaky", "rejected"] {
        sandbox.assert_stored_once(id).await;
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn two_loops_that_receive_the_same_backlog_apply_it_once_through_an_outage() {
        let deployment = Deployment::new("").await;
        let (acks, acked) = unbounded_channel();
        let loops = [(); 2].map(|()| {
            let (sender, queue) = Queue::new(acks.clone());
            sender.send(delivery("m-0")).unwrap();
            (sender, tokio::spawn(run(deployment.pool(), queue)))
        });
        eventually("both loops run", || async { acked.len() == 2 }).await;

        let ids = Vec::from_iter((0..30).map(|n| format!("m-{n}")));
        let backlog = async {
            for (sender, _) in &loops {
                ids.iter().for_each(|id| sender.send(delivery(id)).unwrap());
            }
        };
        deployment.interrupt("ledger", backlog).await;
        eventually("every delivery is acked", || async { acked.len() == 62 }).await;
        for (sender, running) in loops {
            drop(sender);
            running.await.unwrap().unwrap();
        }
        deployment.sandbox.assert_stored_exactly(ids).await;
    }
}
