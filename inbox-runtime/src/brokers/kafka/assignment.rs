//! The async side of a group membership: taking deliveries and settling them.

use std::sync::Arc;

use async_trait::async_trait;
use inbox_core::adapter::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use tokio::sync::oneshot;

use super::member::Options;
use super::poller::Poller;
use super::state::{Shared, State};
use super::thread::ClientThread;

/// Starts the poller's thread, and returns once it has subscribed.
pub(super) async fn new(options: Options) -> Result<Assignment, SourceError> {
    let (respond, subscribed) = oneshot::channel();
    let run = move || {
        let shared = Arc::new(Shared::new(std::thread::current()));
        match Poller::new(options, Arc::clone(&shared)) {
            Ok(poller) => {
                // If the caller is gone, the session is dropped, which ends the poller.
                drop(respond.send(Ok(Session {
                    shared,
                    thread: None,
                })));
                poller.run();
            }
            Err(error) => drop(respond.send(Err(error))),
        }
    };
    let thread = ClientThread::spawn("inbox-kafka", run).map_err(|error| {
        SourceError::with_source("cannot start the Kafka consumer thread", error)
    })?;
    let mut session = subscribed
        .await
        .map_err(|_| SourceError::new("the Kafka consumer thread exited unexpectedly"))??;
    session.thread = Some(thread);
    let session = Arc::new(session);
    Ok(Assignment::new(
        Box::new(KafkaDeliveries(Arc::clone(&session))),
        session,
    ))
}

/// The state shared by both halves of an assignment. Dropping it leaves the group.
struct Session {
    shared: Arc<Shared>,
    /// The poller's thread, once that has handed the session over.
    thread: Option<ClientThread>,
}

impl Session {
    /// Waits for a commit during shutdown. If nothing is left to settle, waits until the member has left the group.
    async fn flush(&self, is_committed: impl Fn(&State) -> bool + Sync) {
        let is_over =
            |state: &State| state.is_gone() || state.has_unsettled() && is_committed(state);
        self.shared
            .wait_for(|state| is_over(state).then_some(()))
            .await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.stop();
        self.shared.lock().is_dropped = true;
        self.shared.wake_poller();
    }
}

#[async_trait]
impl Settle for Session {
    /// Records the dispositions. The poller commits them, even if this future is dropped.
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let (mut settled, is_stopping): (Vec<_>, _) = {
            let mut state = self.shared.lock();
            let settled = dispositions
                .iter()
                .map(|(token, disposition)| state.settle(token, *disposition));
            (settled.collect(), state.is_stopping)
        };
        self.shared.wake_poller();
        if is_stopping {
            // The process may end soon, so an ack counts only once it is committed.
            self.flush(|state| settled.iter().flatten().all(|at| state.is_settled(*at)))
                .await;
            let state = self.shared.lock();
            for (location, (_, disposition)) in settled.iter_mut().zip(&dispositions) {
                location.take_if(|at| *disposition == Disposition::Ack && !state.is_settled(*at));
            }
        }
        settled
            .into_iter()
            .map(|location| location.map(drop).ok_or(SettleError::Gone))
            .collect()
    }

    fn is_gone(&self) -> bool {
        self.shared.lock().is_gone()
    }

    fn is_revoked(&self, token: &SettleToken) -> bool {
        let is_revoked = self.shared.lock().discard_if_revoked(token);
        if is_revoked {
            self.shared.wake_poller();
        }
        is_revoked
    }
}

struct KafkaDeliveries(Arc<Session>);

#[async_trait]
impl Deliveries for KafkaDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        let next = |state: &mut State| match &state.lost {
            Some(why) => Some(Err(SourceError::new(why.as_str()))),
            None if state.is_stopping => Some(Ok(None)),
            None => state.ready.pop_front().map(|delivery| Ok(Some(delivery))),
        };
        self.0.shared.wait_for(next).await
    }

    async fn stop(&mut self) {
        self.0.shared.stop();
        self.0.flush(State::is_committed).await;
    }
}

impl Drop for KafkaDeliveries {
    fn drop(&mut self) {
        self.0.shared.stop();
    }
}
