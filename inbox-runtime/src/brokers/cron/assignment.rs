//! Delivers ticks as they become due, and again when they are nacked.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroUsize;
use std::sync::Arc;

use async_trait::async_trait;
use inbox_core::adapter::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cursor::TickCursor;
use super::message;
use crate::brokers::common::next_token;

pub(super) fn open(cursor: TickCursor, prefetch: NonZeroUsize, now: Timestamp) -> Assignment {
    let settler = Arc::new(Settler::default());
    let ticker = Ticker {
        cursor,
        prefetch,
        opened_at: now,
        is_stopped: false,
        settler: Arc::clone(&settler),
    };
    Assignment::new(Box::new(ticker), settler)
}

struct Ticker {
    cursor: TickCursor,
    prefetch: NonZeroUsize,
    opened_at: Timestamp,
    is_stopped: bool,
    settler: Arc<Settler>,
}

#[derive(Default)]
struct Settler {
    unacked: Mutex<Unacked>,
    settled: Notify,
}

#[derive(Default)]
struct Unacked {
    /// Keyed by token number.
    delivered: HashMap<u64, Timestamp>,
    nacked: BTreeSet<Timestamp>,
}

impl Ticker {
    fn take(&mut self, now: Timestamp) -> Option<Delivery> {
        let mut unacked = self.settler.unacked.lock();
        if unacked.delivered.len() >= self.prefetch.get() {
            return None;
        }
        let again = unacked.nacked.pop_first();
        let at = again.or_else(|| self.cursor.take(now))?;
        let token = next_token();
        unacked.delivered.insert(token.number(), at);
        // An old tick may have crashed the previous process. Marking it as redelivered makes the inbox record its
        // start.
        let is_redelivered = again.is_some() || at <= self.opened_at;
        Some(
            Delivery::new(message::envelope(&self.cursor.name, at), token)
                .redelivered(is_redelivered),
        )
    }
}

#[async_trait]
impl Deliveries for Ticker {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        if self.is_stopped {
            return Ok(None);
        }
        loop {
            let now = Timestamp::now();
            if let Some(delivery) = self.take(now) {
                return Ok(Some(delivery));
            }
            tokio::select! {
                () = tokio::time::sleep(self.cursor.wait(now)) => {}
                () = self.settler.settled.notified() => {}
            }
        }
    }

    async fn stop(&mut self) {
        self.is_stopped = true;
    }
}

#[async_trait]
impl Settle for Settler {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let mut unacked = self.unacked.lock();
        let settle = |(token, disposition): (SettleToken, Disposition)| {
            let at = unacked
                .delivered
                .remove(&token.number())
                .ok_or(SettleError::Gone)?;
            if disposition != Disposition::Ack {
                unacked.nacked.insert(at);
            }
            Ok(())
        };
        let results = dispositions.into_iter().map(settle).collect();
        self.settled.notify_one();
        results
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::brokers::common::NACK;
    use crate::brokers::cron::schedule::Schedule;

    #[tokio::test(start_paused = true)]
    async fn the_prefetch_holds_and_a_nacked_tick_is_redelivered() {
        // Open between the first two ticks after the Unix epoch.
        let opened_at = "1970-01-01T01:30Z".parse().unwrap();
        let schedule = Schedule::new("@hourly", "UTC").unwrap();
        let cursor = TickCursor::new(
            "settle".into(),
            schedule,
            Duration::MAX,
            Timestamp::UNIX_EPOCH,
        );
        let Assignment {
            mut deliveries,
            settle,
            ..
        } = open(cursor, NonZeroUsize::MIN, opened_at);
        let mut delivery = deliveries.next().await.unwrap().unwrap();
        for (id, is_redelivered, disposition) in [
            ("settle@1970-01-01T01:00Z", true, Disposition::Ack),
            ("settle@1970-01-01T02:00Z", false, NACK),
            ("settle@1970-01-01T02:00Z", true, Disposition::Ack),
            ("settle@1970-01-01T03:00Z", false, Disposition::Ack),
        ] {
            assert_eq!(delivery.envelope.id.unwrap(), id);
            assert_eq!(delivery.redelivered, is_redelivered, "{id}");
            let mut next = deliveries.next();
            assert!((&mut next).now_or_never().is_none(), "beyond the prefetch");
            assert!(settle.settle(vec![(delivery.token, disposition)]).await[0].is_ok());
            delivery = next.now_or_never().expect("woken").unwrap().unwrap();
        }
    }
}
