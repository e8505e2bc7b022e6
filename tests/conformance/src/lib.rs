//! The conformance suite for broker adapters of [`inbox_runtime`].
//!
//! Add this crate as a dev-dependency, implement [`Rig`] for your broker, and call [`suite!`], which generates one test
//! for each [`Case`]. The rig creates a queue, publishes to it, and can disrupt the broker. Handlers write to a SQLite
//! file, so only the broker has to run. The cases check the rows that the handlers wrote, the order of events, and the
//! messages left in the queue.
//!
//! A case that does not apply to a broker, such as restarting an in-process one, prints the reason to standard error.
//! The generated test `which_cases_apply` lists all such cases. [`run_all`] runs the suite without a test harness, and
//! [`recorded`] records deliveries and acks for your own tests.
//!
//! [`Source`](inbox_runtime::adapter::Source) documents the contract of an adapter. The suite never calls a
//! [`Publisher`](inbox_runtime::brokers::Publisher), so test yourself that yours reports every failure.
//!
//! # Examples
//!
//! A complete adapter for an in-memory queue, with its rig:
//!
//! ```
//! use std::collections::{BTreeMap, VecDeque};
//! use std::num::NonZeroUsize;
//! use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
//! use std::sync::{Arc, Mutex};
//!
//! use async_trait::async_trait;
//! use inbox_conformance::{Ability, Case, Outcome, Rig, Setup, run, suite};
//! use inbox_runtime::adapter::{
//!     Assignment, Capabilities, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, Source,
//!     SourceError,
//! };
//! use inbox_runtime::Place;
//! use inbox_runtime::{BoxError, Envelope};
//! use tokio::sync::watch;
//!
//! /// The broker.
//! #[derive(Clone, Default)]
//! struct Tiny {
//!     /// Each message, and whether it was delivered before.
//!     ready: Arc<Mutex<VecDeque<(Envelope, bool)>>>,
//!     unsettled: Arc<AtomicU64>,
//!     changed: watch::Sender<()>,
//! }
//!
//! #[async_trait]
//! impl Source for Tiny {
//!     fn system(&self) -> &'static str {
//!         "tiny"
//!     }
//!
//!     fn capabilities(&self) -> Capabilities {
//!         Capabilities::new().counts_nacks(false)
//!     }
//!
//!     fn id_places(&self) -> Vec<Place> {
//!         vec![Place::IdProperty]
//!     }
//!
//!     async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
//!         let subscription = Arc::new(Subscription {
//!             broker: self.clone(),
//!             prefetch: prefetch.get(),
//!             in_flight: Mutex::default(),
//!             stopped: AtomicBool::new(false),
//!         });
//!         let deliveries = Box::new(TinyDeliveries(Arc::clone(&subscription)));
//!         Ok(Assignment::new(deliveries, subscription))
//!     }
//! }
//!
//! /// One assignment, with its unsettled messages by token number.
//! struct Subscription {
//!     broker: Tiny,
//!     prefetch: usize,
//!     in_flight: Mutex<BTreeMap<u64, Envelope>>,
//!     stopped: AtomicBool,
//! }
//!
//! /// Shared by the whole process, so that a token is never valid in another assignment.
//! static TOKENS: AtomicU64 = AtomicU64::new(0);
//!
//! impl Subscription {
//!     /// Takes a message and records it without awaiting, which keeps `next` cancel safe.
//!     fn take(&self) -> Option<Delivery> {
//!         let mut in_flight = self.in_flight.lock().unwrap();
//!         if in_flight.len() == self.prefetch {
//!             return None;
//!         }
//!         let (envelope, redelivered) = self.broker.ready.lock().unwrap().pop_front()?;
//!         let number = TOKENS.fetch_add(1, Ordering::Relaxed);
//!         in_flight.insert(number, envelope.clone());
//!         self.broker.unsettled.fetch_add(1, Ordering::SeqCst);
//!         Some(Delivery::new(envelope, SettleToken::new(number)).redelivered(redelivered))
//!     }
//!
//!     fn end(&self, message: Envelope, disposition: Disposition) {
//!         if disposition != Disposition::Ack {
//!             self.broker.ready.lock().unwrap().push_front((message, true));
//!         }
//!         self.broker.unsettled.fetch_sub(1, Ordering::SeqCst);
//!         self.broker.changed.send_replace(());
//!     }
//! }
//!
//! /// Requeues the unsettled messages.
//! impl Drop for Subscription {
//!     fn drop(&mut self) {
//!         for (_, message) in std::mem::take(&mut *self.in_flight.lock().unwrap()).into_iter().rev() {
//!             self.end(message, Disposition::Nack { delay: None });
//!         }
//!     }
//! }
//!
//! struct TinyDeliveries(Arc<Subscription>);
//!
//! #[async_trait]
//! impl Deliveries for TinyDeliveries {
//!     async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
//!         let mut changed = self.0.broker.changed.subscribe();
//!         loop {
//!             if self.0.stopped.load(Ordering::SeqCst) {
//!                 return Ok(None);
//!             }
//!             if let Some(delivery) = self.0.take() {
//!                 return Ok(Some(delivery));
//!             }
//!             let _ = changed.changed().await;
//!         }
//!     }
//!
//!     async fn stop(&mut self) {
//!         self.0.stopped.store(true, Ordering::SeqCst);
//!     }
//! }
//!
//! #[async_trait]
//! impl Settle for Subscription {
//!     async fn settle(&self, dispositions: Vec<(SettleToken, Disposition)>) -> Vec<Result<(), SettleError>> {
//!         let settle = |(token, disposition): (SettleToken, Disposition)| {
//!             let message = self.in_flight.lock().unwrap().remove(&token.number());
//!             self.end(message.ok_or(SettleError::Gone)?, disposition);
//!             Ok(())
//!         };
//!         dispositions.into_iter().map(settle).collect()
//!     }
//! }
//!
//! /// The queue for one test case.
//! struct TinyRig(Tiny);
//!
//! #[async_trait]
//! impl Rig for TinyRig {
//!     type Source = Tiny;
//!
//!     fn lacks(ability: Ability) -> Option<&'static str> {
//!         match ability {
//!             Ability::Count => None,
//!             Ability::ShortWindow => Some("the broker has no ack deadline"),
//!             _ => Some("the broker runs in-process and has no connections"),
//!         }
//!     }
//!
//!     async fn fresh(_setup: Setup) -> Result<Self, BoxError> {
//!         Ok(Self(Tiny::default()))
//!     }
//!
//!     fn source(&self) -> Tiny {
//!         self.0.clone()
//!     }
//!
//!     async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
//!         self.0.ready.lock().unwrap().extend(messages.iter().map(|message| (message.clone(), false)));
//!         self.0.changed.send_replace(());
//!         Ok(())
//!     }
//!
//!     async fn left(&self) -> Result<u64, BoxError> {
//!         let ready = self.0.ready.lock().unwrap().len();
//!         Ok(u64::try_from(ready)? + self.0.unsettled.load(Ordering::SeqCst))
//!     }
//! }
//!
//! // In the adapter's tests, this generates one test per case.
//! mod tiny {
//!     use super::*;
//!     suite!(TinyRig);
//! }
//!
//! fn main() {
//!     // Cases can also run without a test harness. This skips the slowest ones.
//!     for case in Case::ALL {
//!         if matches!(case, Case::SuddenEnd | Case::Backlog) {
//!             continue;
//!         }
//!         match run::<TinyRig>(*case, module_path!()) {
//!             Outcome::Failed(why) => panic!("{}: {why}", case.name()),
//!             outcome => println!("{}: {outcome:?}", case.name()),
//!         }
//!     }
//! }
//! ```

mod catalog;
mod ensure;
mod fixture;
mod gap_cases;
mod handlers;
mod impaired;
mod ledger;
mod process;
mod queue;
pub mod recorded;
mod rig;
mod runner;

mod adapter_cases;
mod crash_cases;
mod inbox_cases;
mod order_cases;

pub use catalog::Case;
pub use rig::{Ability, Rig, Setup};
pub use runner::{Outcome, Report, consumer_process, list_cases, run, run_all, test};
