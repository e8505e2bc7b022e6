//! Adapters with one fault each. The suite must catch the fault and describe it.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use inbox_conformance::{Ability, Case, Outcome, Rig, Setup, run};
use inbox_runtime::adapter::{
    Assignment, Capabilities, Deliveries, Delivery, Disposition, QueueDepth, Settle, SettleError,
    SettleToken, Source, SourceError,
};
use inbox_runtime::brokers::memory::{MemoryBroker, MemorySource};
use inbox_runtime::extract::Headers;
use inbox_runtime::{BoxError, Envelope, Place};

use crate::faults::{FAULT, Fault};
use crate::webhooks::Webhooks;

const QUEUE: &str = "orders";
const LEASE: Duration = Duration::from_millis(300);

/// The in-memory broker behind a faulty adapter, with a timeout of `SECONDS`.
struct Wrong<const SECONDS: u64> {
    broker: MemoryBroker,
    window: bool,
    fault: Fault,
}

#[async_trait]
impl<const SECONDS: u64> Rig for Wrong<SECONDS> {
    type Source = WrongSource;

    const TIMEOUT: Duration = Duration::from_secs(SECONDS);

    fn lacks(ability: Ability) -> Option<&'static str> {
        match ability {
            Ability::Trim | Ability::TrimPending => {
                Some("the broker has no positions that could prove a loss")
            }
            Ability::History => Some("the broker keeps no acked messages"),
            Ability::Processes => Some("the broker lives in one process"),
            _ => None,
        }
    }

    async fn fresh(setup: Setup) -> Result<Self, BoxError> {
        Ok(Self {
            broker: MemoryBroker::new(),
            window: setup == Setup::ShortWindow,
            fault: FAULT.get(),
        })
    }

    fn source(&self) -> WrongSource {
        let mut capabilities = Capabilities::new()
            .max_delay(Duration::from_secs(60))
            .counts_nacks(false)
            .redelivers_in_order(true);
        if self.window {
            capabilities = capabilities.settle_window(LEASE);
        }
        WrongSource {
            fault: self.fault,
            source: self.broker.queue(QUEUE).with_capabilities(capabilities),
        }
    }

    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        for message in messages {
            self.broker.publish(QUEUE, message.clone());
        }
        Ok(())
    }

    async fn left(&self) -> Result<u64, BoxError> {
        let queue = self.broker.queue_state(QUEUE);
        let left = queue.ready + queue.delayed + queue.outstanding;
        Ok(u64::try_from(left)?)
    }

    async fn cut(&self) -> Result<(), BoxError> {
        self.broker.disconnect(QUEUE);
        Ok(())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.broker.fail_open(QUEUE, u32::MAX);
        self.broker.crash();
        Ok(())
    }

    async fn crash(&self) -> Result<(), BoxError> {
        self.stop().await
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.broker.fail_open(QUEUE, 0);
        Ok(())
    }
}

struct WrongSource {
    fault: Fault,
    source: MemorySource,
}

#[async_trait]
impl Source for WrongSource {
    fn system(&self) -> &'static str {
        "wrong"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.source.capabilities();
        if self.fault == Fault::DoesNotExtend {
            capabilities.lease = capabilities.settle_window.take();
        }
        capabilities
    }

    fn id_places(&self) -> Vec<Place> {
        self.source.id_places()
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        self.source.queue_depth().await
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let prefetch = match self.fault {
            Fault::DeliversTooMuch => prefetch.saturating_add(1),
            _ => prefetch,
        };
        let Assignment {
            deliveries, settle, ..
        } = self.source.open(prefetch).await?;
        if self.fault == Fault::NeverReclaims {
            // The broker continues to treat the deliveries as in flight.
            std::mem::forget(Arc::clone(&settle));
        }
        let shared = Arc::new(Shared {
            fault: self.fault,
            settle,
            known: Mutex::default(),
            renamed: Mutex::default(),
            tokens: AtomicU64::new(0),
            deliveries: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
        });
        Ok(Assignment::new(
            Box::new(WrongDeliveries {
                deliveries,
                shared: Arc::clone(&shared),
                overtaken: None,
            }),
            shared,
        ))
    }
}

struct Shared {
    fault: Fault,
    settle: Arc<dyn Settle>,
    /// The tokens that are unsettled.
    known: Mutex<HashSet<u64>>,
    /// Maps the adapter's tokens to the broker's.
    renamed: Mutex<HashMap<u64, u64>>,
    tokens: AtomicU64,
    deliveries: AtomicU64,
    stopped: AtomicBool,
}

impl Shared {
    async fn one(&self, number: u64, disposition: Disposition) -> Result<(), SettleError> {
        let answers = self
            .settle
            .settle(vec![(SettleToken::new(number), disposition)]);
        answers.await.pop().expect("an answer")
    }
}

struct WrongDeliveries {
    deliveries: Box<dyn Deliveries>,
    shared: Arc<Shared>,
    /// A delivery that is yielded after the one that followed it.
    overtaken: Option<Delivery>,
}

#[async_trait]
impl Deliveries for WrongDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        let shared = &self.shared;
        if shared.deliveries.load(Ordering::SeqCst) > 1 && self.overtaken.is_some() {
            return Ok(self.overtaken.take());
        }
        loop {
            let mut delivery = match self.deliveries.next().await {
                Ok(Some(delivery)) => delivery,
                Err(_) if shared.fault == Fault::HidesLosses => pending().await,
                end => return end,
            };
            let number = delivery.token.number();
            shared.known.lock().unwrap().insert(number);
            let count = shared.deliveries.fetch_add(1, Ordering::SeqCst) + 1;
            match shared.fault {
                Fault::AcksAtDelivery => {
                    let _ = shared.one(number, Disposition::Ack).await;
                }
                Fault::LosesOneInTen if count.is_multiple_of(10) => {
                    let _ = shared.one(number, Disposition::Ack).await;
                    continue;
                }
                Fault::DropsRepetitions if delivery.redelivered => {
                    let _ = shared.one(number, Disposition::Ack).await;
                    continue;
                }
                Fault::SwapsRedeliveries if delivery.redelivered && count == 1 => {
                    self.overtaken = Some(delivery);
                    continue;
                }
                Fault::LosesWhatIsDropped => tokio::task::yield_now().await,
                Fault::CountsTokensAnew => {
                    let own = shared.tokens.fetch_add(1, Ordering::SeqCst) + 1;
                    shared.renamed.lock().unwrap().insert(own, number);
                    delivery.token = SettleToken::new(own);
                }
                Fault::RepairsPayloads => {
                    let text = String::from_utf8_lossy(&delivery.envelope.payload).into_owned();
                    delivery.envelope.payload = text.into();
                }
                Fault::LosesHeaders => delivery.envelope.headers = Headers::new(),
                Fault::InventsIds => {
                    let id = &mut delivery.envelope.id;
                    if id.as_deref().unwrap_or_default().trim().is_empty() {
                        *id = Some(format!("delivery-{count}"));
                    }
                }
                Fault::DoesNotCount => delivery.earlier_deliveries = None,
                _ => {}
            }
            return Ok(Some(delivery));
        }
    }

    async fn stop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        if self.shared.fault != Fault::GoesOnAfterStop {
            self.deliveries.stop().await;
        }
    }
}

#[async_trait]
impl Settle for Shared {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let mut answers = Vec::new();
        for (token, disposition) in dispositions {
            let number = token.number();
            let was_known = self.known.lock().unwrap().remove(&number);
            let is_ack = disposition == Disposition::Ack;
            let answer = match self.fault {
                Fault::AcksAtDelivery => Ok(()),
                Fault::SettlesTenAtMost if answers.len() >= 10 => Ok(()),
                Fault::NeverAcks if is_ack => Ok(()),
                Fault::SettlesNothingAfterStop if self.stopped.load(Ordering::SeqCst) => Ok(()),
                Fault::DropsNacks => self.one(number, Disposition::Ack).await,
                Fault::IgnoresDelays if !is_ack => {
                    self.one(number, Disposition::Nack { delay: None }).await
                }
                Fault::AcksAllBefore if is_ack => {
                    let known = self.known.lock().unwrap().clone();
                    for earlier in known.into_iter().filter(|known| *known < number) {
                        let _ = self.one(earlier, Disposition::Ack).await;
                    }
                    self.one(number, disposition).await
                }
                Fault::AcksAnotherForWhatIsUnknown if !was_known => {
                    let oldest = self.known.lock().unwrap().iter().min().copied();
                    match oldest {
                        Some(oldest) => self.one(oldest, Disposition::Ack).await,
                        None => Err(SettleError::Gone),
                    }
                }
                Fault::IsContentWithAnyToken => {
                    let _ = self.one(number, disposition).await;
                    Ok(())
                }
                Fault::CountsTokensAnew => {
                    let renamed = self.renamed.lock().unwrap().remove(&number);
                    match renamed {
                        Some(number) => self.one(number, disposition).await,
                        None => Err(SettleError::Gone),
                    }
                }
                _ => self.one(number, disposition).await,
            };
            answers.push(answer);
        }
        if self.fault == Fault::AnswersOnce {
            answers.truncate(1);
        }
        answers
    }

    fn is_gone(&self) -> bool {
        self.settle.is_gone()
    }

    fn is_revoked(&self, token: &SettleToken) -> bool {
        self.settle.is_revoked(token)
    }
}

/// Checks that the case passes without the fault, and that with it the case fails with the text `says`.
fn catches<R: Rig>(case: Case, fault: Fault, says: &str) -> Result<(), String> {
    let [right, wrong] = [Fault::Nothing, fault].map(|fault| {
        FAULT.set(fault);
        run::<R>(case, module_path!())
    });
    match (right, wrong) {
        (Outcome::Failed(why), _) => Err(format!("{case:?} fails without a fault: {why}")),
        (_, Outcome::Failed(why)) if why.contains(says) => Ok(()),
        (_, other) => Err(format!("{case:?} does not catch {fault:?}: {other:?}")),
    }
}

/// Most faults show only as a timeout, so this tries a short one first. A slow machine needs the long one.
fn assert_caught<Short: Rig, Long: Rig>(case: Case, fault: Fault, says: &str) {
    catches::<Short>(case, fault, says)
        .or_else(|_| catches::<Long>(case, fault, says))
        .unwrap();
}

/// Declares one test per fault, with the cases that catch it and their expected messages.
macro_rules! caught {
    ($short:ty, $long:ty; $($name:ident: $fault:ident by $($case:ident $says:literal),+;)+) => {
        $(
            #[test]
            fn $name() {
                $(assert_caught::<$short, $long>(Case::$case, Fault::$fault, $says);)+
            }
        )+
    };
}

caught! {
    Wrong<2>, Wrong<20>;
    an_ack_at_delivery: AcksAtDelivery by
        Unsettled "`m-2` did not arrive",
        SuddenEnd "BeforeClaim: timed out after",
        ImmediateShutdown "timed out after";
    acks_that_are_never_sent: NeverAcks by
        Unsettled "was acked but was redelivered",
        AckAfterCommit "10 acks; found",
        LostAck "timed out after",
        FanOut "timed out after";
    nacks_that_are_sent_as_acks: DropsNacks by
        Nacked "`m-1` did not arrive",
        Handover "timed out after",
        GracefulShutdown "timed out after";
    delays_that_are_ignored: IgnoresDelays by
        Delayed "but the delay was";
    repetitions_that_are_dropped: DropsRepetitions by
        Unsettled "`m-2` did not arrive",
        Window "a redelivery after the settle window";
    lost_messages: LosesOneInTen by
        TwoInboxes "timed out after",
        Backlog "another ack";
    acks_that_also_settle_earlier_deliveries: AcksAllBefore by
        AnyOrder "Ack of";
    an_unknown_token_that_settles_another: AcksAnotherForWhatIsUnknown by
        SettledOnce "m-2";
    an_unknown_token_that_is_settled: IsContentWithAnyToken by
        SettledOnce "never issued";
    tokens_that_start_again: CountsTokensAnew by
        StaleTokens "did not arrive";
    more_than_the_prefetch: DeliversTooMuch by
        Prefetch "the prefetch of four is used up",
        BackPressure "deliveries while none is settled: found 5, expected 4";
    a_wait_that_loses_a_delivery: LosesWhatIsDropped by
        DroppedWaits "dropping `next` lost them";
    deliveries_after_a_stop: GoesOnAfterStop by
        Stopped "the assignment was stopped, but";
    acks_that_are_not_sent_after_a_stop: SettlesNothingAfterStop by
        Stopped "were acked after the stop";
    payloads_that_are_repaired: RepairsPayloads by
        Unchanged "the payload of `m-2`";
    headers_that_are_lost: LosesHeaders by
        Unchanged "a header of `m-0`";
    ids_that_are_made_up: InventsIds by
        OddIds "timed out after";
    losses_that_are_hidden: HidesLosses by
        Cut "the source to reopen",
        Restart "timed out after",
        Crash "timed out after";
    a_delivery_count_that_is_declared_but_not_reported: DoesNotCount by
        Counted "`earlier_deliveries` of the first delivery: found None";
    a_lease_that_is_declared_but_not_extended: DoesNotExtend by
        Lease "was delivered to another consumer";
    settle_results_that_are_missing: AnswersOnce by
        AnyOrder "1 results for 3 dispositions";
    acks_beyond_one_request_that_are_not_sent: SettlesTenAtMost by
        AnyOrder "messages left";
    abandoned_deliveries_that_are_never_reclaimed: NeverReclaims by
        Unsettled "`m-2` did not arrive";
    an_order_that_is_declared_but_not_kept: SwapsRedeliveries by
        Handover "the order of the rows";
}

caught! {
    Webhooks<4>, Webhooks<60>;
    a_200_before_the_commit: AcceptsAtOnce by
        Unsettled "`m-2` did not arrive";
    a_200_for_a_nack: AcceptsNacks by
        Nacked "`m-1` did not arrive";
    a_200_without_an_id: AcceptsWhatIsInvalid by
        OddIds "rejected messages without an id: found 0";
    a_503_without_an_id: PostponesWhatIsInvalid by
        OddIds "3 messages left";
    a_503_without_its_delay: OmitsRetryAfter by
        Delayed "`m-1`";
}
