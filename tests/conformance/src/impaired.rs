//! Wrappers that impair a source: one loses an ack, one hides the settle window.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use inbox_runtime::Place;
use inbox_runtime::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition,
    QueueDepth, Settle, SettleError, SettleToken, Source, SourceError,
};
use tokio::sync::Notify;

/// Loses the first ack of a message together with its assignment.
pub(crate) struct LosesAck<S> {
    pub(crate) source: S,
    pub(crate) message: &'static str,
    pub(crate) lost: Arc<Lost>,
}

#[derive(Default)]
pub(crate) struct Lost {
    pub(crate) happened: AtomicBool,
    disconnect: Notify,
}

#[async_trait]
impl<S: Source> Source for LosesAck<S> {
    fn system(&self) -> &'static str {
        self.source.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.source.capabilities()
    }

    fn id_places(&self) -> Vec<Place> {
        self.source.id_places()
    }

    fn problems(&self) -> Vec<String> {
        self.source.problems()
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        self.source.inspect(limits).await
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        self.source.queue_depth().await
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let assignment = self.source.open(prefetch).await?;
        let token = Arc::<OnceLock<u64>>::default();
        Ok(Assignment::new(
            Box::new(LosesAckDeliveries {
                deliveries: assignment.deliveries,
                id_places: self.source.id_places(),
                message: self.message,
                token: Arc::clone(&token),
                lost: Arc::clone(&self.lost),
            }),
            Arc::new(LosesAckSettle {
                settle: assignment.settle,
                token,
                lost: Arc::clone(&self.lost),
                is_gone: AtomicBool::new(false),
            }),
        ))
    }
}

struct LosesAckDeliveries {
    deliveries: Box<dyn Deliveries>,
    id_places: Vec<Place>,
    message: &'static str,
    token: Arc<OnceLock<u64>>,
    lost: Arc<Lost>,
}

#[async_trait]
impl Deliveries for LosesAckDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        let next = tokio::select! {
            biased;
            () = self.lost.disconnect.notified() => {
                return Err(SourceError::new("the connection broke during an ack"));
            }
            next = self.deliveries.next() => next?,
        };
        if let Some(delivery) = &next
            && !self.lost.happened.load(Ordering::SeqCst)
            && delivery
                .envelope
                .identify(&self.id_places, None, None)
                .is_ok_and(|id| id.as_str() == self.message)
        {
            let _ = self.token.set(delivery.token.number());
        }
        Ok(next)
    }

    async fn stop(&mut self) {
        self.deliveries.stop().await;
    }
}

struct LosesAckSettle {
    settle: Arc<dyn Settle>,
    token: Arc<OnceLock<u64>>,
    lost: Arc<Lost>,
    is_gone: AtomicBool,
}

#[async_trait]
impl Settle for LosesAckSettle {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let number = self.token.get().copied();
        let is_it = |token: &SettleToken| Some(token.number()) == number;
        if dispositions.iter().any(|(token, _)| is_it(token))
            && !self.lost.happened.swap(true, Ordering::SeqCst)
        {
            self.is_gone.store(true, Ordering::SeqCst);
            self.lost.disconnect.notify_one();
        }
        if self.is_gone() {
            return dispositions
                .iter()
                .map(|_| Err(SettleError::Gone))
                .collect();
        }
        self.settle.settle(dispositions).await
    }

    fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::SeqCst) || self.settle.is_gone()
    }

    fn is_revoked(&self, token: &SettleToken) -> bool {
        self.is_gone() || self.settle.is_revoked(token)
    }
}

/// Hides the settle window from the inbox, which otherwise nacks in time.
pub(crate) struct HidesWindow<S>(pub(crate) S);

#[async_trait]
impl<S: Source> Source for HidesWindow<S> {
    fn system(&self) -> &'static str {
        self.0.system()
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.0.capabilities();
        capabilities.settle_window = None;
        capabilities
    }

    fn id_places(&self) -> Vec<Place> {
        self.0.id_places()
    }

    fn problems(&self) -> Vec<String> {
        self.0.problems()
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        self.0.queue_depth().await
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        self.0.open(prefetch).await
    }
}
