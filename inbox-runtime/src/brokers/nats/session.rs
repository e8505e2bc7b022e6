//! The deliveries in flight on one connection: settling them, extending their leases, and noticing that they are void.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use async_nats::{RequestErrorKind, Subject};
use async_trait::async_trait;
use futures_util::future::{FutureExt as _, join_all};
use inbox_core::{Disposition, Settle, SettleError, SettleToken};
use tokio::sync::{Notify, RwLock};
use tokio_util::sync::CancellationToken;

use super::connection::{Connection, ConsumerId};
use super::consumer::ConsumerInfo;
use crate::brokers::common::lock;
use crate::brokers::leases::{Leases, renewals};

/// The consumer is checked for changes at most this often.
const SHORTEST_WATCH: Duration = Duration::from_secs(1);

/// What both halves of an assignment share. Once it is dropped, the server redelivers the rest after `ack_wait`.
pub(super) struct Session {
    pub(super) connection: Connection,
    pub(super) id: ConsumerId,
    pub(super) info: ConsumerInfo,
    leases: Mutex<Leases<Subject>>,
    /// Read-locked by each hand-back, so that stopping can block them.
    pub(super) nacks: RwLock<()>,
    /// A settle has ended, so there is room for more.
    pub(super) settled: Notify,
    pub(super) lost: CancellationToken,
    lost_because: OnceLock<String>,
}

impl Session {
    pub(super) fn start(
        connection: Connection,
        id: ConsumerId,
        info: ConsumerInfo,
        prefetch: NonZeroUsize,
        is_extended: bool,
    ) -> Arc<Self> {
        let session = Arc::new(Self {
            connection: connection.clone(),
            id: id.clone(),
            info: info.clone(),
            leases: Mutex::new(Leases::new(prefetch.get())),
            nacks: RwLock::new(()),
            settled: Notify::new(),
            lost: CancellationToken::new(),
            lost_because: OnceLock::new(),
        });
        // The tasks end with the session, so they must not keep it alive.
        if is_extended {
            session.spawn(extend(Arc::downgrade(&session), info.ack_wait()));
        }
        let weak = Arc::downgrade(&session);
        session.spawn(async move {
            let why = until_changed(&connection, &id, &info).await;
            if let Some(session) = weak.upgrade() {
                session.lose(why.to_owned());
            }
        });
        session
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.lost.clone().run_until_cancelled_owned(task));
    }

    /// Voids all deliveries. Returns the first reason that was given.
    pub(super) fn lose(&self, why: String) -> &str {
        let why = self.lost_because.get_or_init(|| why);
        self.lost.cancel();
        why
    }

    pub(super) fn leases(&self) -> MutexGuard<'_, Leases<Subject>> {
        lock(&self.leases)
    }

    pub(super) async fn settle_one(
        &self,
        token: &SettleToken,
        verdict: Disposition,
    ) -> Result<(), SettleError> {
        let _allowed = match verdict {
            Disposition::Ack => None,
            _ => Some(self.nacks.read().await),
        };
        if self.is_gone() {
            return Err(SettleError::Gone);
        }
        let Some(reply) = self.leases().settle(token.number()) else {
            return Err(SettleError::Gone);
        };
        // A guard, so that the slot is freed even if this future is dropped.
        let _settling = Settling(self);
        let answer = match verdict {
            Disposition::Ack => "+ACK".to_owned(),
            Disposition::Nack { delay } => nak(delay),
            // `Disposition` is non-exhaustive, and redelivery is always safe.
            _ => nak(None),
        };
        // A double ack: a plain one can be lost unnoticed.
        let request = self.connection.client.request(reply, answer.into());
        let answer = tokio::select! {
            biased;
            answer = request => answer,
            () = self.lost.cancelled() => return Err(SettleError::Gone),
        };
        match answer {
            Ok(_) => Ok(()),
            Err(_) if self.is_gone() => Err(SettleError::Gone),
            Err(error) if error.kind() == RequestErrorKind::NoResponders => {
                let gone = format!("the {} is gone", self.id);
                Err(SettleError::Failed(gone.into()))
            }
            Err(error) => Err(SettleError::Failed(error.into())),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.lost.cancel();
    }
}

#[async_trait]
impl Settle for Session {
    async fn settle(
        &self,
        verdicts: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        // All are sent before the first answer is waited for.
        let settling = verdicts
            .iter()
            .map(|(token, verdict)| self.settle_one(token, *verdict));
        join_all(settling).await
    }

    fn is_gone(&self) -> bool {
        self.lost.is_cancelled() || self.connection.is_lost()
    }
}

/// The body of a hand-back.
pub(super) fn nak(delay: Option<Duration>) -> String {
    match delay.filter(|delay| !delay.is_zero()) {
        None => "-NAK".to_owned(),
        Some(delay) => format!("-NAK {{\"delay\": {}}}", delay.as_nanos()),
    }
}

/// Occupies a slot of the prefetch until the server has confirmed the settle.
struct Settling<'a>(&'a Session);

impl Drop for Settling<'_> {
    fn drop(&mut self) {
        self.0.leases().on_settled();
        self.0.settled.notify_one();
    }
}

/// Tells the server that work on the unsettled deliveries goes on, before a third of `ack_wait` is over.
async fn extend(session: Weak<Session>, ack_wait: Duration) {
    const IN_PROGRESS: &str = "+WPI";
    let mut ticks = renewals(ack_wait);
    let period = ticks.period();
    loop {
        ticks.tick().await;
        let Some(session) = session.upgrade().filter(|session| !session.is_gone()) else {
            return;
        };
        let client = &session.connection.client;
        // Under the lock, because an extension after a hand-back would undo its delay. What cannot be sent without
        // waiting is due again at the next tick.
        session.leases().renew(period, Instant::now(), |reply| {
            let sending = client.publish(reply.clone(), IN_PROGRESS.into());
            tokio::task::unconstrained(sending)
                .now_or_never()
                .is_some_and(|sent| sent.is_ok())
        });
    }
}

/// Waits until the consumer is no longer the one that was checked: new settings may lose messages, and a recreated
/// consumer would apply our acks to other messages.
async fn until_changed(
    connection: &Connection,
    id: &ConsumerId,
    info: &ConsumerInfo,
) -> &'static str {
    loop {
        tokio::time::sleep(info.ack_wait().max(SHORTEST_WATCH)).await;
        match connection.consumer_info(id).await {
            Ok(now) if !info.is_unchanged(&now) => return "it was changed or made again",
            Err(error) if error.is_no_consumer() => return "it was deleted",
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_sent_in_nanoseconds() {
        assert_eq!(nak(None), "-NAK");
        assert_eq!(nak(Some(Duration::ZERO)), "-NAK");
        let delay = Some(Duration::from_secs(20));
        assert_eq!(nak(delay), "-NAK {\"delay\": 20000000000}");
    }
}
