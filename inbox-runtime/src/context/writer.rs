//! Lets the requests of several tasks share a transaction.
//!
//! There is no background task. The tasks that wait take turns, and each answers all requests that have arrived by then.
//! A request that arrives alone is therefore written immediately, and groups grow with the load.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// SQLite allows 500 SELECTs in one statement, and each request can need one.
const MAX_REQUESTS: usize = 256;

/// A request, and where its reply goes. Dropping the sender tells its task that there is none.
pub(crate) type Queued<Q, A> = (Q, oneshot::Sender<A>);

pub(crate) struct Writer<Q, A> {
    queue: Mutex<Queue<Q, A>>,
    turns: Semaphore,
}

struct Queue<Q, A> {
    waiting: VecDeque<Queued<Q, A>>,
    /// The number of requests that have left the queue.
    taken: u64,
}

/// A request that has no reply yet.
pub(crate) struct Pending<'w, Q, A> {
    writer: &'w Writer<Q, A>,
    number: u64,
    reply: oneshot::Receiver<A>,
}

pub(crate) enum Next<'w, Q, A> {
    /// `None` if the task that took the request has dropped it.
    Reply(Option<A>),
    /// The caller must take the oldest requests and answer them.
    Write(Turn<'w, Q, A>),
}

/// The right to take requests. The next task has its turn when this is dropped.
pub(crate) struct Turn<'w, Q, A> {
    queue: &'w Mutex<Queue<Q, A>>,
    _permit: Option<SemaphorePermit<'w>>,
}

impl<Q, A> Writer<Q, A> {
    /// Lets this many tasks have a turn at the same time.
    pub(crate) fn new(turns: usize) -> Self {
        Self {
            queue: Mutex::new(Queue {
                waiting: VecDeque::new(),
                taken: 0,
            }),
            turns: Semaphore::new(turns),
        }
    }

    /// Queues a request. Its task must hold no session while it waits, because the one that writes may need that.
    pub(crate) fn push(&self, request: Q) -> Pending<'_, Q, A> {
        let (sender, reply) = oneshot::channel();
        let mut queue = self.queue.lock();
        let number = queue.taken + queue.waiting.len() as u64;
        queue.waiting.push_back((request, sender));
        Pending {
            writer: self,
            number,
            reply,
        }
    }
}

impl<'w, Q, A> Pending<'w, Q, A> {
    /// Waits for the reply, or for a turn while the request is still queued. Cancel safe.
    pub(crate) async fn next(&mut self) -> Next<'w, Q, A> {
        let Writer { queue, turns } = self.writer;
        let permit = tokio::select! {
            biased;
            reply = &mut self.reply => return Next::Reply(reply.ok()),
            permit = turns.acquire() => permit.ok(),
        };
        // The tasks that the last group has woken are about to send their next requests.
        tokio::task::yield_now().await;
        if self.number >= queue.lock().taken {
            return Next::Write(Turn {
                queue,
                _permit: permit,
            });
        }
        drop(permit);
        Next::Reply((&mut self.reply).await.ok())
    }
}

impl<Q, A> Turn<'_, Q, A> {
    /// Removes the oldest requests. There are none if another turn has just taken them.
    pub(crate) fn take(&self) -> Vec<Queued<Q, A>> {
        let mut queue = self.queue.lock();
        let count = queue.waiting.len().min(MAX_REQUESTS);
        queue.taken += count as u64;
        queue.waiting.drain(..count).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    const HANG: Duration = Duration::from_mins(1);

    /// Each task arrives at a random time. Writes take a random time, some fail, and the first hangs.
    #[tokio::test(start_paused = true)]
    async fn each_request_is_taken_once_and_a_hanging_write_delays_only_its_group() {
        for seed in 0..50 {
            let (writer, groups) = (Writer::<u64, u64>::new(2), Mutex::new(Vec::new()));
            let random = Mutex::new(fastrand::Rng::with_seed(seed));
            let below = |limit| random.lock().u64(..limit);
            let task = async |number| {
                sleep(Duration::from_millis(below(200))).await;
                let (began, mut pending) = (Instant::now(), writer.push(number));
                loop {
                    let turn = match pending.next().await {
                        Next::Reply(reply) => return (reply, began.elapsed()),
                        Next::Write(turn) => turn,
                    };
                    let (group, hangs, fails) =
                        (turn.take(), groups.lock().is_empty(), below(8) == 0);
                    groups
                        .lock()
                        .extend(group.iter().map(|it| (it.0, hangs, fails)));
                    sleep(if hangs {
                        HANG
                    } else {
                        Duration::from_millis(below(20))
                    })
                    .await;
                    for (request, sender) in group.into_iter().filter(|_| !fails) {
                        sender.send(request).unwrap();
                    }
                }
            };
            let replies = join_all((0..100).map(task)).await;
            let mut fates = groups.into_inner();
            fates.sort_unstable();
            assert!(fates.iter().map(|it| it.0).eq(0..100), "seed {seed}");
            for ((number, hangs, fails), (reply, took)) in fates.into_iter().zip(replies) {
                assert_eq!(reply, (!fails).then_some(number), "seed {seed}");
                assert_eq!(took >= HANG, hangs, "seed {seed}");
            }
        }
    }
}
