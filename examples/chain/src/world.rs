//! Simulates the services' environment: a network that loses responses, and a third-party card service.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::brokers::{PublishError, Publisher};
use inbox_runtime::{Envelope, HandlerError};
use serde::{Deserialize, Serialize};

/// Each kind of fault happens once in this many opportunities.
const EVERY: u32 = 6;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts the opportunities for each kind of fault.
#[derive(Clone, Default)]
pub(crate) struct Faults(Arc<Mutex<BTreeMap<&'static str, u32>>>);

impl Faults {
    pub(crate) fn strike(&self, what: &'static str) -> Result<(), HandlerError> {
        let mut chances = lock(&self.0);
        let chance = chances.entry(what).or_default();
        *chance += 1;
        if chance.is_multiple_of(EVERY) {
            Err(what.into())
        } else {
            Ok(())
        }
    }

    pub(crate) fn report(&self) {
        for (what, chances) in &*lock(&self.0) {
            println!("{:>5} times: {what}", chances / EVERY);
        }
    }
}

/// The connection to the broker. If a confirm is lost, the relay must send the message again.
pub(crate) struct Network(pub(crate) MemoryBroker, pub(crate) Faults);

#[async_trait]
impl Publisher for Network {
    async fn publish(&self, queue: &str, envelope: &Envelope) -> Result<(), PublishError> {
        self.0.publish(queue, envelope.clone());
        let confirm = self
            .1
            .strike("the broker's confirm was lost, so the relay sent the message again");
        confirm.map_err(|lost| PublishError::Failed {
            destination: queue.to_owned(),
            source: lost.into_error().into(),
        })
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Payment {
    pub(crate) number: i64,
    cents: i64,
}

/// Charges once per idempotency key, as payment providers do.
#[derive(Clone)]
pub(crate) struct CardService {
    payments: Arc<Mutex<BTreeMap<String, Payment>>>,
    faults: Faults,
}

impl CardService {
    pub(crate) fn new(faults: Faults) -> Self {
        let payments = Arc::default();
        Self { payments, faults }
    }

    pub(crate) async fn charge(&self, key: String, cents: i64) -> Result<Payment, HandlerError> {
        let mut payments = lock(&self.payments);
        let number = payments.len() as i64 + 1;
        let payment = *payments.entry(key).or_insert(Payment { number, cents });
        self.faults
            .strike("the card service charged the card, but its response was lost")?;
        Ok(payment)
    }

    pub(crate) fn payments(&self) -> usize {
        lock(&self.payments).len()
    }
}
