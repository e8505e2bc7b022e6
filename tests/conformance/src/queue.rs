//! A case's queue and its assignments, with a time limit on every wait.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_runtime::BoxError;
use inbox_runtime::Place;
use inbox_runtime::adapter::{
    Assignment, Capabilities, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken,
    Source,
};
use inbox_runtime::testing::TimeLimit;

use crate::rig::{Ability, Rig, Setup};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait before concluding that no delivery is coming. On a slow machine this may miss a fault, but it never
/// reports a false one.
pub(crate) const QUIET: Duration = Duration::from_millis(700);

#[derive(Debug)]
pub(crate) struct Queue<R> {
    pub(crate) rig: R,
}

impl<R: Rig> Queue<R> {
    pub(crate) async fn new(setup: Setup) -> Result<Self, BoxError> {
        let deadline = TimeLimit::new(R::TIMEOUT.max(Duration::from_secs(60)));
        let rig = deadline.wait_for(R::fresh(setup)).await;
        let rig = rig.ok_or("the rig was not ready in time")?;
        Ok(Self { rig: rig? })
    }

    pub(crate) fn capabilities(&self) -> Capabilities {
        self.rig.source().capabilities()
    }

    /// Returns the timeout for a wait, including the time until a dropped assignment's messages are redelivered.
    pub(crate) fn timeout(&self) -> Duration {
        let capabilities = self.capabilities();
        let left_behind = capabilities.lease.or(capabilities.settle_window);
        // No case waits out a window of half an hour.
        let left_behind = left_behind.filter(|time| *time < 5 * R::TIMEOUT);
        R::TIMEOUT + left_behind.unwrap_or_default()
    }

    /// Opens the queue, retrying while the broker is not ready.
    pub(crate) async fn open(&self, prefetch: usize) -> Result<Opened, BoxError> {
        self.open_source(&self.rig.source(), prefetch).await
    }

    pub(crate) async fn open_source(
        &self,
        source: &R::Source,
        prefetch: usize,
    ) -> Result<Opened, BoxError> {
        let prefetch = NonZeroUsize::new(prefetch).unwrap_or(NonZeroUsize::MIN);
        let mut deadline = TimeLimit::new(R::TIMEOUT);
        let Assignment {
            deliveries, settle, ..
        } = loop {
            let opening = TimeLimit::new(R::TIMEOUT).wait_for(source.open(prefetch));
            match opening.await.ok_or("the source did not open in time")? {
                Ok(assignment) => break assignment,
                Err(error) if !deadline.has_time_left() => return Err(error.into()),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        Ok(Opened {
            deliveries,
            settle,
            id_places: source.id_places(),
            timeout: self.timeout(),
        })
    }

    pub(crate) async fn eventually(
        &self,
        what: &str,
        mut holds: impl AsyncFnMut() -> Result<bool, BoxError>,
    ) -> Result<(), BoxError> {
        let mut deadline = TimeLimit::new(self.timeout());
        while !holds().await? {
            if !deadline.has_time_left() {
                return Err(
                    format!("timed out after {:?} waiting for {what}", self.timeout()).into(),
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the queue is empty, if the rig can count messages. Drop all assignments first.
    pub(crate) async fn ensure_empty(&self) -> Result<(), BoxError> {
        if R::lacks(Ability::Count).is_some() {
            return Ok(());
        }
        let mut deadline = TimeLimit::new(self.timeout());
        loop {
            let left = self.rig.left().await?;
            if left == 0 {
                return Ok(());
            }
            if !deadline.has_time_left() {
                return Err(format!(
                    "the broker has {left} messages left after {:?}",
                    self.timeout()
                )
                .into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// An open assignment, used as the inbox uses it.
pub(crate) struct Opened {
    deliveries: Box<dyn Deliveries>,
    settle: Arc<dyn Settle>,
    id_places: Vec<Place>,
    timeout: Duration,
}

/// A delivery with the id of its message.
#[derive(Debug)]
pub(crate) struct Taken {
    pub(crate) id: String,
    pub(crate) delivery: Delivery,
}

impl Opened {
    /// Returns the next delivery, or an error if none arrives.
    pub(crate) async fn next(&mut self) -> Result<Taken, BoxError> {
        let next = self.deliveries.next();
        let next = TimeLimit::new(self.timeout).wait_for(next).await;
        let next = next.ok_or_else(|| format!("no delivery within {:?}", self.timeout))?;
        let delivery = next?.ok_or("the assignment ended instead of delivering")?;
        Ok(self.named(delivery))
    }

    /// Returns the next delivery, if one arrives within `time`.
    pub(crate) async fn next_within(&mut self, time: Duration) -> Result<Option<Taken>, BoxError> {
        match tokio::time::timeout(time, self.deliveries.next()).await {
            Ok(next) => Ok(next?.map(|delivery| self.named(delivery))),
            Err(_) => Ok(None),
        }
    }

    /// Polls for the next delivery once, and then drops the future.
    pub(crate) fn next_at_once(&mut self) -> Result<Option<Taken>, BoxError> {
        match self.deliveries.next().now_or_never() {
            Some(next) => Ok(next?.map(|delivery| self.named(delivery))),
            None => Ok(None),
        }
    }

    pub(crate) async fn take(&mut self, deliveries: usize) -> Result<Vec<Taken>, BoxError> {
        let mut taken = Vec::new();
        while taken.len() < deliveries {
            let so_far = taken.len();
            let next = self.next().await;
            taken.push(next.map_err(|error| format!("after {so_far} deliveries: {error}"))?);
        }
        Ok(taken)
    }

    /// Receives until each of these ids has arrived, and returns all deliveries in order of arrival.
    pub(crate) async fn take_ids(&mut self, ids: &[&str]) -> Result<Vec<Taken>, BoxError> {
        let mut taken: Vec<Taken> = Vec::new();
        loop {
            let missing = ids.iter().find(|id| taken.iter().all(|one| one.id != **id));
            let Some(missing) = missing else {
                return Ok(taken);
            };
            let next = self.next().await;
            taken.push(next.map_err(|error| format!("`{missing}` did not arrive: {error}"))?);
        }
    }

    fn named(&self, delivery: Delivery) -> Taken {
        let id = delivery.envelope.identify(&self.id_places, None, None);
        Taken {
            id: id.map(|id| id.to_string()).unwrap_or_default(),
            delivery,
        }
    }

    pub(crate) async fn stop(&mut self) -> Result<(), BoxError> {
        let stopping = self.deliveries.stop();
        let stopped = TimeLimit::new(self.timeout).wait_for(stopping).await;
        Ok(stopped.ok_or_else(|| format!("`stop` did not return within {:?}", self.timeout))?)
    }

    pub(crate) async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Result<Vec<Result<(), SettleError>>, BoxError> {
        let asked = dispositions.len();
        let settling = self.settle.settle(dispositions);
        let answers = TimeLimit::new(self.timeout).wait_for(settling).await;
        let answers =
            answers.ok_or_else(|| format!("`settle` did not return within {:?}", self.timeout))?;
        if answers.len() != asked {
            return Err(format!(
                "`settle` returned {} results for {asked} dispositions",
                answers.len()
            )
            .into());
        }
        Ok(answers)
    }

    /// Settles deliveries in one call, and returns an error if any of them fails.
    pub(crate) async fn settle_all(
        &self,
        deliveries: impl IntoIterator<Item = Taken>,
        disposition: Disposition,
    ) -> Result<(), BoxError> {
        let mut ids = Vec::new();
        let mut dispositions = Vec::new();
        for taken in deliveries {
            ids.push(taken.id);
            dispositions.push((taken.delivery.token, disposition));
        }
        for (id, answer) in ids.iter().zip(self.settle(dispositions).await?) {
            answer.map_err(|error| format!("{disposition:?} of `{id}`: {error}"))?;
        }
        Ok(())
    }

    pub(crate) async fn ack(&self, taken: Taken) -> Result<(), BoxError> {
        self.settle_all([taken], Disposition::Ack).await
    }
}
