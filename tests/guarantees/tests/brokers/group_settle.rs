//! Acks to RabbitMQ are combined into one frame, which never covers a message that is still in flight.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::adapter::{
    Assignment, Delivery, Disposition, Settle, SettleError, SettleToken, Source as _,
};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::recorded::Recorded;
use inbox_guarantees::settle_frames::{SettleFrame, SettleFrames};
use inbox_guarantees::tap::Tap;
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, eventually, order};
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::Attempt;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

const NACK: Disposition = Disposition::Nack { delay: None };

/// A queue whose messages m-1, m-2, .. are all delivered, plus one that stays in flight. A tap records the frames.
struct TappedQueue {
    queue: TestQueue,
    tap: Tap,
    frames: SettleFrames,
    assignment: Assignment,
    /// The tokens of m-1, m-2, ..
    tokens: Vec<Option<SettleToken>>,
}

impl TappedQueue {
    async fn with(messages: usize) -> Self {
        let messages = messages + 1;
        let queue = TestQueue::new(QueueKind::Classic).await;
        queue.fill(messages).await;
        let frames = SettleFrames::default();
        let tap = frames.tap(queue.server()).await;
        let source = queue.source_through(tap.address());
        let prefetch = NonZeroUsize::new(messages).unwrap();
        let mut assignment = source.open(prefetch).await.unwrap();
        let mut tokens = Vec::new();
        for n in 1..=messages {
            let delivery = next(&mut assignment).await;
            assert_eq!(delivery.envelope.id, Some(format!("m-{n}")));
            tokens.push(Some(delivery.token));
        }
        Self {
            queue,
            tap,
            frames,
            assignment,
            tokens,
        }
    }

    fn dispositions(
        &mut self,
        dispositions: &[(usize, Disposition)],
    ) -> Vec<(SettleToken, Disposition)> {
        let dispositions = dispositions.iter();
        dispositions
            .map(|(n, disposition)| {
                (
                    self.tokens[n - 1].take().expect("settled once"),
                    *disposition,
                )
            })
            .collect()
    }

    async fn settle(&mut self, dispositions: &[(usize, Disposition)], expected: &[SettleFrame]) {
        let asked = self.dispositions(dispositions);
        let answers = self.assignment.settle.settle(asked).await;
        assert_eq!(answers.len(), dispositions.len());
        for answer in answers {
            answer.unwrap();
        }
        self.sends(expected).await;
    }

    async fn ack(&mut self, messages: &[usize], expected: &[SettleFrame]) {
        let acks: Vec<_> = messages.iter().map(|n| (*n, Disposition::Ack)).collect();
        self.settle(&acks, expected).await;
    }

    /// Asserts that exactly these frames are sent. The client may buffer them briefly.
    async fn sends(&self, expected: &[SettleFrame]) {
        eventually("the frames", || async {
            self.frames.seen().len() >= expected.len()
        })
        .await;
        assert_eq!(self.frames.take(), expected);
    }

    /// Cuts the connection once the broker has processed all frames. Asserts that exactly `expected` and the last
    /// message are redelivered.
    async fn comes_again(mut self, expected: impl IntoIterator<Item = usize>) {
        let mut expected: BTreeSet<usize> = expected.into_iter().collect();
        expected.insert(self.tokens.len());
        // The channel responds in order, so this waits for earlier frames. It also nacks buffered deliveries.
        self.assignment.deliveries.stop().await;
        assert!(
            !self.assignment.settle.is_gone(),
            "the broker closed the channel"
        );
        // Later tags were still in the client's buffer, and were nacked.
        let taken = u64::try_from(self.tokens.len()).unwrap();
        let mut frames = self.frames.take();
        frames.retain(|frame| !matches!(frame, SettleFrame::Nack(tag) if *tag > taken));
        assert_eq!(frames, [], "more frames than were expected");
        self.tap.cut();
        // The broker requeues all deliveries of a lost channel together, including the last message.
        let back = u32::try_from(expected.len()).unwrap();
        eventually("in-flight messages are requeued", || async {
            self.queue.seen().await.ready >= back
        })
        .await;
        let mut again = BTreeSet::new();
        while let Some(id) = self.queue.take().await {
            assert!(again.insert(id[2..].parse().unwrap()), "{id} came twice");
        }
        assert_eq!(again, expected);
    }
}

async fn next(assignment: &mut Assignment) -> Delivery {
    let next = assignment.deliveries.next();
    let next = TimeLimit::new(Duration::from_secs(60)).wait_for(next).await;
    next.expect("no delivery within a minute").unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_acks_in_one_call_are_one_frame() {
    let mut tapped = TappedQueue::with(100).await;
    // The order of completion does not matter.
    let messages: Vec<usize> = (1..=100).rev().collect();
    tapped.ack(&messages, &[SettleFrame::AckUpTo(100)]).await;
    tapped.comes_again([]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_in_flight_delivery_is_not_acked_with_later_ones() {
    let mut tapped = TappedQueue::with(20).await;
    let others: Vec<usize> = (1..=20).filter(|n| *n != 9).collect();
    let singly = (10..=20).map(SettleFrame::Ack);
    let frames: Vec<_> = [SettleFrame::AckUpTo(8)]
        .into_iter()
        .chain(singly)
        .collect();
    tapped.ack(&others, &frames).await;
    tapped.comes_again([9]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn work_that_ends_out_of_order_is_acked_once_each() {
    use SettleFrame::{Ack, AckUpTo, Nack};
    let mut tapped = TappedQueue::with(12).await;
    tapped.ack(&[3], &[Ack(3)]).await;
    tapped.ack(&[5, 2], &[Ack(2), Ack(5)]).await;
    // 2 and 3 are already settled, so a frame that ended at either would close the channel.
    tapped.ack(&[1], &[Ack(1)]).await;
    tapped.ack(&[6, 4], &[AckUpTo(6)]).await;
    let asked = [(7, Disposition::Ack), (8, NACK), (9, Disposition::Ack)];
    tapped.settle(&asked, &[Nack(8), AckUpTo(9)]).await;
    tapped.ack(&[11], &[Ack(11)]).await;
    tapped.comes_again([8, 10, 12]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_a_lost_connection_settles_nothing_on_the_next_one() {
    let mut tapped = TappedQueue::with(4).await;
    let old = tapped.dispositions(&[(1, Disposition::Ack), (2, Disposition::Ack), (3, NACK)]);
    tapped.tap.cut();
    let lost = Arc::clone(&tapped.assignment.settle);
    eventually("the lost connection is detected", || async {
        lost.is_gone()
    })
    .await;

    let source = tapped.queue.source_through(tapped.tap.address());
    let mut assignment = source.open(NonZeroUsize::new(5).unwrap()).await.unwrap();
    let mut tokens = Vec::new();
    for _ in 0..5 {
        tokens.push(next(&mut assignment).await.token);
    }
    for settle in [&lost, &assignment.settle] {
        let numbers = old
            .iter()
            .map(|(token, disposition)| (SettleToken::new(token.number()), *disposition));
        for answer in settle.settle(numbers.collect()).await {
            assert!(matches!(answer, Err(SettleError::Gone)), "{answer:?}");
        }
    }
    assert_eq!(tapped.frames.take(), []);
    let acks = tokens
        .into_iter()
        .take(4)
        .map(|token| (token, Disposition::Ack))
        .collect();
    for answer in assignment.settle.settle(acks).await {
        answer.unwrap();
    }
    tapped.sends(&[SettleFrame::AckUpTo(4)]).await;
    tapped.assignment = assignment;
    tapped.comes_again([]).await;
}

/// The broker checks every frame: one that is out of order has an unknown tag, which closes the channel.
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn concurrent_calls_ack_only_their_own_deliveries() {
    const MESSAGES: usize = 2_000;
    const WORKERS: usize = 8;
    let mut tapped = TappedQueue::with(MESSAGES).await;
    let stays_in_flight = |n: usize| n.is_multiple_of(97);
    let mut calls: Vec<Vec<Vec<(SettleToken, Disposition)>>> =
        (0..WORKERS).map(|_| Vec::new()).collect();
    let mut n = 1;
    while n <= MESSAGES {
        // Simulates workers that take turns with transactions of different sizes.
        let together = 1 + (n * 7) % 5;
        let asked: Vec<_> = (n..n + together)
            .filter(|n| *n <= MESSAGES && !stays_in_flight(*n))
            .map(|n| (n, Disposition::Ack))
            .collect();
        n += together;
        let worker = n % WORKERS;
        calls[worker].push(tapped.dispositions(&asked));
    }
    let settle: Arc<dyn Settle> = Arc::clone(&tapped.assignment.settle);
    let mut workers = tokio::task::JoinSet::new();
    for calls in calls {
        let settle = Arc::clone(&settle);
        workers.spawn(async move {
            for call in calls {
                for answer in settle.settle(call).await {
                    answer.unwrap();
                }
            }
        });
    }
    while let Some(ended) = workers.join_next().await {
        ended.unwrap();
    }
    // Once this returns, the broker has processed all earlier frames.
    tapped.assignment.deliveries.stop().await;
    let frames = tapped.frames.take();
    // Only the first three messages are certain to have no unsettled message before them.
    assert!(
        frames.contains(&SettleFrame::AckUpTo(3)),
        "nothing was acked together"
    );
    let in_flight = (1..=MESSAGES).filter(|n| stays_in_flight(*n));
    tapped.comes_again(in_flight).await;
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    Attempt(attempt): Attempt,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    if id.as_str() == "m-61" && attempt == 1 {
        return Err(HandlerError::retry_after(
            Duration::from_secs(120),
            "not today",
        ));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_transactions_are_acked_together_up_to_the_message_that_waits_for_its_retry() {
    let sandbox = Postgres::fresh(4).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    for n in 1..=120 {
        queue.publish(order(&format!("m-{n}"))).await;
    }
    let frames = SettleFrames::default();
    let tap = frames.tap(queue.server()).await;
    let (source, record) = Recorded::new(queue.source_through(tap.address()));
    let inbox = sandbox
        .builder()
        .source("orders", source)
        .register(charge::handler().messages_per_transaction(16))
        .concurrency(1)
        .prefetch(120)
        // Keeps the retry in memory instead of parking it.
        .retry(RetryPolicy::default().max_delay_in_memory(Duration::from_secs(60 * 60)));
    let running = inbox.start().await;
    eventually("all are acked but the one that waits", || async {
        record.acks().len() == 119
    })
    .await;
    assert_eq!(sandbox.attempts("m-61").await, 1);
    assert_eq!(sandbox.ledger_rows("m-61").await, 0);
    let mut settled = BTreeSet::new();
    eventually("the frames", || {
        let frames = frames.seen();
        settled = (1..=120)
            .filter(|tag| {
                frames.iter().any(|frame| match frame {
                    SettleFrame::Ack(acked) => acked == tag,
                    SettleFrame::AckUpTo(last) => tag <= last,
                    _ => false,
                })
            })
            .collect();
        std::future::ready(settled.len() >= 119)
    })
    .await;
    assert!(!settled.contains(&61), "the delayed message was acked");
    let before = frames.take();
    let mut together = 0;
    for frame in &before {
        match frame {
            SettleFrame::AckUpTo(tag) => {
                assert!(*tag < 61, "{frame:?} acks the delayed message");
                together += 1;
            }
            SettleFrame::Ack(tag) => assert_ne!(*tag, 61),
            other => panic!("{other:?}"),
        }
    }
    assert!(together > 1, "nothing was acked together: {before:?}");

    tap.cut();
    eventually("it is redelivered and acked", || async {
        record.deliveries("m-61") == 2 && record.acks().iter().any(|(id, _)| id == "m-61")
    })
    .await;
    running.stop().await;
    assert_eq!(queue.left().await, 0);
    for n in 1..=120 {
        sandbox.assert_stored_once(&format!("m-{n}")).await;
    }
    assert_eq!(sandbox.ledger_total().await, 120);
    assert_eq!(sandbox.balance("acc-1").await, 120 * 100);
    assert_eq!(
        sandbox.attempts("m-61").await,
        0,
        "a success deletes the attempts"
    );
}
