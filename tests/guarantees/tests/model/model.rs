//! The model: the state that each message must be in after each operation, as the guide describes it.

use std::collections::VecDeque;

use inbox_runtime::testing::FailPoint;

use crate::operation::{Behavior, Operation, Setup, Step};
use crate::version::{Queue, Topic, Version, notice_type};

/// Time stops advancing on this day.
pub(crate) const LAST_DAY: u32 = 8;

/// The settings in which the two services differ. They share the tables and the message ids.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Settings {
    pub(crate) consumer: &'static str,
    pub(crate) retention_days: u32,
    pub(crate) has_created_at: bool,
}

pub(crate) const SERVICES: [Settings; 2] = [
    Settings {
        consumer: "billing",
        retention_days: 1,
        has_created_at: true,
    },
    Settings {
        consumer: "audit",
        retention_days: 3,
        has_created_at: false,
    },
];

/// Returns which of the two ordering keys a message has.
pub(crate) fn key_of(message: usize) -> usize {
    message % 2
}

/// The part of a message's state that is compared with the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) effects: u32,
    /// How often the dead-letter hook has committed.
    pub(crate) compensations: u32,
    /// The number of different ids among the messages that the handler and the hook have sent.
    pub(crate) outgoing_ids: u32,
    /// The number of its local messages that the mailer has handled. There is one for each outgoing id.
    pub(crate) notices: u32,
    pub(crate) is_claimed: bool,
    pub(crate) letter: Option<Letter>,
    pub(crate) row: Option<Row>,
    /// The dead letters of the copies that were not routed, by [`Typed`]. They have no consumer, so they stop no copy.
    pub(crate) unrouted_letters: [Option<Letter>; 3],
    /// Whether another message with its id is an open dead letter.
    pub(crate) has_collision: bool,
}

/// The type with which a copy is dead-lettered. Copies with different types do not share a dead letter.
#[derive(Debug, Clone, Copy)]
enum Typed {
    None,
    Unknown,
    Own,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Letter {
    Open,
    Late,
    Replayed,
    /// It stops copies unless it had been replayed.
    Discarded {
        was_open: bool,
    },
}

/// The state of a stored or parked message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Row {
    Pending {
        is_due: bool,
    },
    /// Another message is the head of its ordering key.
    Blocked {
        is_due: bool,
    },
    /// Between steps, only a process that has crashed holds a lease.
    Leased,
    /// It was dead-lettered, and blocks its ordering key.
    Blocking,
}

/// How a message got its row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RowKind {
    /// It was parked without a key, or replayed without an earlier row.
    #[default]
    Parked,
    /// It was parked with its key. The row acts like a stored one, but cannot be rerun.
    ParkedInOrder,
    Stored,
}

/// The row that a message leaves when it is processed, unless it was parked without a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DoneRow {
    WithPayload,
    Erased,
    ParkedInOrder,
}

const DUE: Option<Row> = Some(Row::Pending { is_due: true });
const DELAYED: Option<Row> = Some(Row::Pending { is_due: false });

impl State {
    pub(crate) fn waiting_notices(self) -> u32 {
        self.outgoing_ids - self.notices
    }

    fn is_dead(self) -> bool {
        matches!(self.letter, Some(Letter::Open | Letter::Late))
    }

    fn is_discarded(self) -> bool {
        matches!(self.letter, Some(Letter::Discarded { .. }))
    }

    fn stops_copies(self) -> bool {
        self.is_dead() || self.letter == Some(Letter::Discarded { was_open: true })
    }

    fn has_queued_replay(self) -> bool {
        self.letter == Some(Letter::Replayed) && self.is_waiting()
    }

    fn is_waiting(self) -> bool {
        self.row.is_some_and(|row| row != Row::Blocking)
    }

    fn is_unfinished(self) -> bool {
        self.is_dead() || self.is_waiting()
    }

    fn open_unrouted(self) -> Option<usize> {
        self.unrouted_letters
            .iter()
            .position(|it| *it == Some(Letter::Open))
    }

    /// Returns `true` if another message with this id would be a collision. After a dead letter, it would be blocked.
    fn has_taken_id(self) -> bool {
        self.is_claimed || (self.is_waiting() && !self.stops_copies())
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Message {
    pub(crate) state: State,
    pub(crate) behavior: Behavior,
    pub(crate) created_on: u32,
    pub(crate) topic: Topic,
    /// This is read from the database, because it depends on which version won the lease.
    pub(crate) done_row: Option<DoneRow>,
    row_kind: RowKind,
    /// Whether its row is known to have been delayed or replayed.
    is_retry: bool,
    /// The number of its messages for the broker that are in the outbox, and not erased.
    resendable: u32,
    /// The number of copies that resends have added at the broker.
    pub(crate) resent: u32,
    /// The number of reruns that an operator has asked for.
    reruns: u32,
    /// Whether its row or its dead letter belongs to a rerun that has not taken effect.
    is_rerunning: bool,
    /// Whether its dead letter records that the hook has run.
    is_compensated: bool,
    /// Whether its row has a key. This outlasts the row's end.
    has_place: bool,
    label: u32,
    claimed_on: u32,
    discarded_on: Option<u32>,
}

impl Message {
    fn fail_unrouted(&mut self) {
        let typed = match self.behavior {
            Behavior::TransformFails | Behavior::TransformRejects => Typed::None,
            Behavior::UnknownType => Typed::Unknown,
            _ => Typed::Own,
        };
        self.state.unrouted_letters[typed as usize] = Some(Letter::Open);
    }

    /// Returns `true` if it is a dead letter that the later messages of its key have been allowed to pass.
    fn was_passed(&self) -> bool {
        let State { letter, row, .. } = self.state;
        self.has_place && letter == Some(Letter::Open) && row.is_none() && !self.is_rerunning
    }

    fn forget_letter(&mut self) {
        (self.state.letter, self.is_compensated) = (None, false);
    }
}

/// The events that the latest step must cause.
#[derive(Debug, Clone, Default)]
pub(crate) struct Events {
    /// Whether `Admin` must refuse the operation.
    pub(crate) is_refused: bool,
    pub(crate) crashes: bool,
    /// The messages that the broker delivers again.
    pub(crate) rewound: Vec<usize>,
    /// The messages that take effect in the order of their keys, inline or from a row.
    pub(crate) ordered_effects: Vec<usize>,
    /// The number of inline deliveries that are parked behind a row of their key.
    pub(crate) parked_behind: usize,
    /// The number of replays that run in their place in a key.
    pub(crate) replays_in_order: usize,
    /// The number of rows that lose their key, because they came too early.
    pub(crate) left_key: usize,
    /// Whether more than one result would be correct, which rules the step out.
    is_racy: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Service {
    pub(crate) settings: Settings,
    pub(crate) messages: Vec<Message>,
    /// The redeliveries that wait in the broker.
    pub(crate) broker: VecDeque<usize>,
    /// The queue of the latest delivery. No other queue has messages, because two queues would race.
    pub(crate) queue: Queue,
    pub(crate) running: Vec<Version>,
    /// Whether each version is in stored mode.
    stores: [bool; 2],
    /// The version whose sources are `unordered()`.
    unordered: Option<Version>,
    pub(crate) has_hook: bool,
    pub(crate) has_transform: bool,
    /// The message that waits in a row without an id, and the state of that row. Two such rows would race.
    pub(crate) unrouted: Option<(usize, Row)>,
    pub(crate) is_paused: bool,
    pub(crate) today: u32,
    pub(crate) events: Events,
    /// The messages whose rows have a key, oldest first. Each keeps its position for a replay or a rerun.
    order: Vec<usize>,
    /// The last day whose claims may have been purged.
    watermark: Option<u32>,
}

#[derive(Clone)]
pub(crate) struct Model {
    pub(crate) services: [Service; 2],
    /// The version of the mailer that runs.
    pub(crate) mailer: Version,
}

impl Model {
    pub(crate) fn new(setup: Setup) -> Self {
        let mut services = SERVICES.map(|settings| Service {
            settings,
            stores: [false, true],
            ..Service::default()
        });
        services[0].running.push(Version::Old);
        services[1].running.push(Version::New);
        services[setup.hooked_service].has_hook = true;
        services[setup.transformed_service].has_transform = true;
        services[setup.transformed_service].unordered = setup.unordered_version;
        Self {
            services,
            mailer: Version::Old,
        }
    }

    /// Chooses the step's message. Returns `None` if the operation does not apply to the current state.
    pub(crate) fn choose(&self, step: Step) -> Option<usize> {
        use Operation::*;
        let service = &self.services[step.service];
        let pick = |applies: &dyn Fn(&Message) -> bool| {
            let numbers = 0..service.messages.len();
            let numbers = numbers.filter(|&it| applies(&service.messages[it]));
            numbers.min_by_key(|&it| service.messages[it].label ^ step.label)
        };
        let can_copy = |it: &Message| {
            // After a pause, an unmarked copy would race its original, and either result would be correct.
            let may_wait = matches!(step.operation, Redeliver(_));
            let queue = service.queue_for(step, it.topic);
            service.is_covered(it) && queue.is_some_and(|it| may_wait || service.is_receiving(it))
        };
        let would_collide = |it: &Message| {
            it.state.has_taken_id() && !Behavior::OF_TRANSFORM.contains(&it.behavior)
        };
        let is_deploying = service.running.len() > 1;
        // Either version may lease a row, and a crash leaves it in a state that depends on that version's mode.
        if is_deploying && matches!(step.operation.behavior(), Some(Behavior::Crash(_))) {
            return None;
        }
        let needs_transform = |it| Behavior::OF_TRANSFORM.contains(&it);
        if !service.has_transform && step.operation.behavior().is_some_and(needs_transform) {
            return None;
        }
        let can_wait = |it: &Service| {
            it.today < LAST_DAY && (it.settings.has_created_at || it.broker.is_empty())
        };
        let message = match step.operation {
            Deliver(_) => {
                service.queue_for(step, service.new_topic(step))?;
                service.messages.len()
            }
            // The crash would interrupt the other messages at an unknown point.
            Rewind(Behavior::Crash(_)) => return None,
            Duplicate(_) | Redeliver(_) | Rewind(_) => pick(&can_copy)?,
            Collide => pick(&|it| can_copy(it) && would_collide(it))?,
            ReplayCollision if service.is_paused => return None,
            ReplayCollision => pick(&|it| {
                it.state.has_collision && would_collide(it) && service.handles(it.topic)
            })?,
            ForgetCollision => pick(&|it| it.state.has_collision)?,
            Rerun(_) => {
                pick(&|it| it.done_row == Some(DoneRow::WithPayload) && !it.state.is_unfinished())?
            }
            Replay(_) | Forget => pick(&|it| it.state.letter.is_some())?,
            Discard => pick(&|it| it.state.letter.is_some() && !it.state.is_discarded())?,
            ForceReplay(_) => pick(&|it| {
                (it.state.letter == Some(Letter::Late) || it.was_passed()) && it.state.effects == 0
            })?,
            RetryNow(_) => pick(&|it| it.state.row == DELAYED)?,
            ReplayUnrouted(_) => {
                pick(&|it| it.state.open_unrouted().is_some() && service.is_covered(it))?
            }
            RetryUnrouted(_) => service.unrouted_in(DELAYED)?,
            Cancel => pick(&|it| it.state.is_waiting())?,
            Skip => pick(&|it| it.state.row == Some(Row::Blocking))?,
            ExpireLeases => pick(&|it| it.state.row == Some(Row::Leased))
                .or(service.unrouted_in(Some(Row::Leased)))?,
            Erase => pick(&|_| true)?,
            Pause if service.is_paused => return None,
            Resume if !service.is_paused => return None,
            AdvanceTime if !self.services.iter().all(can_wait) => return None,
            Deploy if is_deploying => return None,
            Retire if !is_deploying || !service.broker.is_empty() => return None,
            Fix | Pause | Resume | SwitchMode | Deploy | Retire | AdvanceTime | Purge
            | ReplaceMailer | Resend => 0,
        };
        let mut trial = self.clone();
        trial.apply(step, message);
        let is_racy = trial.services.iter().any(|it| it.events.is_racy);
        (!is_racy).then_some(message)
    }

    pub(crate) fn apply(&mut self, step: Step, message: usize) {
        let mut copies = self
            .services
            .iter()
            .filter_map(|it| it.messages.get(message));
        let is_refused = step.operation == Operation::Erase
            && copies.any(|Message { state, .. }| {
                state.is_unfinished()
                    || state.has_collision
                    || state.open_unrouted().is_some()
                    || state.waiting_notices() > 0
            });
        if step.operation == Operation::ReplaceMailer {
            self.mailer = self.mailer.other();
        }
        for (number, service) in self.services.iter_mut().enumerate() {
            service.events = Events {
                is_refused,
                ..Events::default()
            };
            if number == step.service
                || matches!(
                    step.operation,
                    Operation::AdvanceTime
                        | Operation::Purge
                        | Operation::Erase
                        | Operation::Resend
                )
            {
                service.apply(step, message);
            }
            service.work();
            if service.events.is_racy {
                return;
            }
            service.check_guarantee();
            for (number, Message { state, .. }) in service.messages.iter_mut().enumerate() {
                if self.mailer.notices().contains(&notice_type(number)) {
                    state.notices = state.outgoing_ids;
                }
            }
        }
    }
}

impl Service {
    pub(crate) fn is_stored(&self, version: Version) -> bool {
        self.stores[version as usize]
    }

    pub(crate) fn keeps_order(&self, version: Version) -> bool {
        self.unordered != Some(version)
    }

    /// Returns the messages whose unfinished rows have a key, sorted by key and then by age.
    pub(crate) fn keyed_rows(&self) -> Vec<(usize, RowKind)> {
        let numbers = [self.with_key(0), self.with_key(1)].concat();
        Vec::from_iter(
            numbers
                .into_iter()
                .map(|it| (it, self.messages[it].row_kind)),
        )
    }

    /// Checks and adopts the result of a purge. The model says which records may go, but not when they must.
    ///
    /// Returns the number of purged claims.
    pub(crate) fn accept_purge(
        &mut self,
        actual: &[State],
        watermark: Option<u32>,
        has_dropped: bool,
    ) -> usize {
        let Settings {
            consumer,
            retention_days,
            has_created_at,
        } = self.settings;
        let expired = self.today.checked_sub(retention_days);
        let (mut claims, mut has_removed) = (0, has_dropped);
        for (number, (message, actual)) in self.messages.iter_mut().zip(actual).enumerate() {
            let is_late = Some(message.created_on) <= watermark;
            if message.state.is_claimed && !actual.is_claimed {
                let has_expired = has_created_at || Some(message.claimed_on) <= expired;
                assert!(
                    is_late
                        && has_expired
                        && !message.state.is_unfinished()
                        && !message.state.has_collision,
                    "the purge removed a claim that {consumer} needs for message {number}: {message:?}"
                );
                (message.state.is_claimed, has_removed) = (false, true);
                claims += 1;
            }
            if message.state.is_discarded() && actual.letter.is_none() {
                assert!(
                    is_late && message.discarded_on <= expired,
                    "the purge forgot that {consumer} discarded message {number}: {message:?}"
                );
                message.forget_letter();
                has_removed = true;
            }
        }
        let highest = if has_removed { expired } else { self.watermark };
        assert!(
            (self.watermark..=highest).contains(&watermark),
            "the watermark of {consumer} went from day {:?} to {watermark:?}, but may reach only {highest:?}",
            self.watermark
        );
        self.watermark = watermark;
        claims
    }

    fn check_guarantee(&self) {
        for (number, message) in self.messages.iter().enumerate() {
            let is_kept = message.state.is_unfinished()
                || message.state.open_unrouted().is_some()
                || self.has_unrouted_row(number)
                || self.broker.contains(&number);
            match message.state.effects {
                0 => assert!(
                    is_kept || message.discarded_on.is_some(),
                    "message {number} is lost"
                ),
                effects => assert!(effects <= 1 + message.reruns, "message {number} is doubled"),
            }
        }
    }

    fn apply(&mut self, step: Step, number: usize) {
        use Operation::*;
        let operation = step.operation;
        if let Deliver(_) = operation {
            self.messages.push(Message {
                created_on: self.today,
                topic: self.new_topic(step),
                label: step.label,
                ..Message::default()
            });
        }
        if let Some(behavior) = operation.behavior() {
            self.messages[number].behavior = behavior;
        }
        if operation.delivers() {
            self.queue = self.queue_for(step, self.messages[number].topic).unwrap();
        }
        match operation {
            Deliver(_) | Redeliver(_) => self.broker.push_back(number),
            Duplicate(_) => self.receive(number, false),
            Rewind(_) => self.rewind(number),
            Collide | ReplayCollision => self.state(number).has_collision = true,
            ForgetCollision => {
                self.state(number).has_collision = false;
                // This forgets every discard with the id.
                if self.state(number).is_discarded() {
                    self.messages[number].forget_letter();
                }
            }
            Rerun(_) => self.rerun(number),
            Replay(_) if self.messages[number].was_passed() => self.events.is_refused = true,
            ForceReplay(_) if self.messages[number].was_passed() => {
                self.replay(number, Letter::Open)
            }
            Replay(_) => self.replay(number, Letter::Open),
            ForceReplay(_) => self.replay(number, Letter::Late),
            RetryNow(_) => self.state(number).row = DUE,
            ReplayUnrouted(_) => {
                let state = self.state(number);
                state.unrouted_letters[state.open_unrouted().unwrap()] = Some(Letter::Replayed);
                self.add_unrouted_row(number, true);
            }
            RetryUnrouted(_) => self.unrouted = Some(number).zip(DUE),
            Discard | Forget if self.state(number).has_queued_replay() => {
                self.events.is_refused = true
            }
            Discard => self.discard(number),
            Forget => {
                self.discard(number);
                self.messages[number].forget_letter();
            }
            Cancel if self.state(number).row == Some(Row::Leased) => self.events.is_refused = true,
            Cancel | Skip => {
                self.state(number).letter = Some(Letter::Open);
                self.state(number).row = None;
                self.reorder(number);
            }
            // An erasure finds such a row only if it was replayed from a dead letter.
            Erase if self.has_unrouted_row(number) => self.events.is_racy = true,
            Erase if !self.events.is_refused && number < self.messages.len() => {
                self.messages[number].resendable = 0
            }
            Resend => self
                .messages
                .iter_mut()
                .for_each(|it| it.resent += it.resendable),
            Erase | Purge | ReplaceMailer => {}
            Fix => self
                .messages
                .iter_mut()
                .for_each(|it| it.behavior = Behavior::Succeed),
            Pause | Resume => self.is_paused = operation == Pause,
            SwitchMode => self.stores[step.version as usize] ^= true,
            Deploy => self.running.push(self.running[0].other()),
            Retire => self.running.retain(|&it| it != step.version),
            ExpireLeases => self
                .rows()
                .filter(|row| **row == Row::Leased)
                .for_each(|row| *row = Row::Pending { is_due: true }),
            AdvanceTime => {
                self.today += 1;
                for row in self.rows() {
                    if let Row::Pending { is_due } | Row::Blocked { is_due } = row {
                        *is_due = true;
                    }
                }
            }
        }
    }

    /// Runs the service until it is idle.
    fn work(&mut self) {
        loop {
            self.advance_keys();
            let due = self
                .messages
                .iter()
                .position(|it| it.state.row == DUE && self.handles(it.topic));
            if self.is_receiving(self.queue)
                && let Some(number) = self.broker.pop_front()
            {
                self.receive(number, true);
            } else if let Some(number) = due.filter(|_| !self.is_paused) {
                self.run_row(number);
            } else if let Some((number, version)) = self.lease_unrouted() {
                self.run_unrouted(number, version);
            } else {
                break;
            }
        }
        for message in &mut self.messages {
            if let Behavior::Crash(_) = message.behavior {
                message.behavior = Behavior::Succeed;
            }
        }
    }

    fn receive(&mut self, number: usize, is_redelivered: bool) {
        let version = self.queue.version;
        match self.messages[number].behavior {
            // The message holds up an ordered source instead, until `max_hold` ends.
            Behavior::TransformFails if !self.keeps_order(version) => {
                self.add_unrouted_row(number, false);
            }
            behavior if Behavior::OF_TRANSFORM.contains(&behavior) => {
                self.messages[number].fail_unrouted();
            }
            _ => {
                if !self.accept(number, version, is_redelivered, self.keeps_order(version)) {
                    self.broker.push_back(number);
                }
            }
        }
    }

    fn add_unrouted_row(&mut self, number: usize, is_due: bool) {
        let earlier = self.unrouted.replace((number, Row::Pending { is_due }));
        self.events.is_racy |= earlier.is_some();
    }

    /// Returns the unrouted message if it is due, and a version that takes its row. Any version with its source may.
    fn lease_unrouted(&mut self) -> Option<(usize, Version)> {
        let number = self.unrouted_in(DUE).filter(|_| !self.is_paused)?;
        let topic = self.messages[number].topic;
        let has_source = |it: &Version| it.queues().any(|it| topic.sources().contains(&it.source));
        let mut versions = self.running.iter().copied().filter(has_source);
        let version = versions.next()?;
        let treatment = |it: Version| (it.topics().contains(&topic), self.is_stored(it));
        self.events.is_racy |= versions.any(|other| treatment(other) != treatment(version));
        Some((number, version))
    }

    fn run_unrouted(&mut self, number: usize, version: Version) {
        let Message {
            behavior, topic, ..
        } = self.messages[number];
        // The stored message could crash the process before or after the unrouted row is deleted.
        self.events.is_racy |= self.is_stored(version)
            && matches!(behavior, Behavior::Crash(point) if point != FailPoint::BeforeStore);
        let row = if behavior == Behavior::TransformFails {
            DELAYED
        } else if Behavior::OF_TRANSFORM.contains(&behavior) || !version.topics().contains(&topic) {
            self.messages[number].fail_unrouted();
            None
        } else {
            // It has already lost its place, so an inline handler runs it outside the order.
            (!self.accept(number, version, true, false)).then_some(Row::Leased)
        };
        self.unrouted = Some(number).zip(row);
    }

    /// Gives a copy that was just routed to its handler, or stores it. Returns `false` if the process crashes.
    fn accept(
        &mut self,
        number: usize,
        version: Version,
        is_redelivered: bool,
        keeps_key: bool,
    ) -> bool {
        let is_stored = self.is_stored(version);
        if is_stored && self.crashes(number, FailPoint::BeforeStore) {
            return false;
        }
        let Message {
            state,
            behavior,
            created_on,
            done_row,
            ..
        } = self.messages[number];
        let is_late = self.settings.has_created_at && Some(created_on) <= self.watermark;
        // A done row can outlast a partitioned claim, for example while any service has an unrouted dead letter with
        // its id. The copy is then a duplicate, and not late.
        if is_stored && done_row.is_some() {
            return true;
        }
        // Any other copy may overtake its waiting original.
        let finds_row = is_redelivered
            || is_late
            || is_stored
            || self.has_hook
            || state.letter.is_some()
            || state.has_collision;
        if state.is_claimed || state.stops_copies() || (finds_row && state.is_waiting()) {
            return true;
        }
        if state.row.is_none() && done_row.is_none() {
            self.order.retain(|&it| it != number);
            let message = &mut self.messages[number];
            (message.row_kind, message.is_retry) = (RowKind::Parked, false);
            message.has_place = false;
        }
        match behavior {
            _ if is_late => self.state(number).letter = Some(Letter::Late),
            _ if is_stored => self.add_keyed_row(number, RowKind::Stored, true),
            _ if keeps_key && !self.with_key(key_of(number)).is_empty() => {
                return self.park_behind(number);
            }
            Behavior::Fail | Behavior::Postpone | Behavior::TooEarly if state.is_unfinished() => {}
            Behavior::Fail | Behavior::Postpone if keeps_key => {
                self.add_keyed_row(number, RowKind::ParkedInOrder, false);
            }
            Behavior::Fail | Behavior::Postpone | Behavior::TooEarly => {
                self.state(number).row = DELAYED;
            }
            Behavior::Reject => {
                self.reject(number);
                if keeps_key && state.row.is_none() {
                    self.order.retain(|&it| it != number);
                    self.add_keyed_row(number, RowKind::ParkedInOrder, false);
                    self.state(number).row = Some(Row::Blocking);
                }
            }
            _ if self.commit(number) => {
                self.events
                    .ordered_effects
                    .extend(keeps_key.then_some(number));
                return !self.crashes(number, FailPoint::AfterCommit);
            }
            _ => return false,
        }
        true
    }

    /// Parks an inline delivery whose key has unfinished rows. Returns `false` if the process crashes.
    fn park_behind(&mut self, number: usize) -> bool {
        self.advance_keys();
        let mut rows = self
            .with_key(key_of(number))
            .into_iter()
            .map(|it| &self.messages[it]);
        let head = rows
            .find(|it| !matches!(it.state.row, Some(Row::Blocked { .. })))
            .unwrap();
        // The delivery would first stay in memory for seconds, because the head seems to be running.
        let is_held = head.state.row == Some(Row::Leased) && !head.is_retry;
        // If the rows finish first, it runs inline. After these outcomes, it would then have another kind of row.
        let may_run_inline = head.state.row == DUE && self.handles(head.topic);
        let Message {
            state, behavior, ..
        } = self.messages[number];
        let differs_inline = matches!(
            behavior,
            Behavior::Reject | Behavior::TooEarly | Behavior::Crash(_)
        );
        self.events.is_racy |= is_held || (may_run_inline && differs_inline);
        if self.crashes(number, FailPoint::BeforeStore) {
            return false;
        }
        if !state.is_waiting() {
            self.add_keyed_row(number, RowKind::ParkedInOrder, true);
            self.events.parked_behind += 1;
        }
        true
    }

    fn add_keyed_row(&mut self, number: usize, kind: RowKind, is_due: bool) {
        let message = &mut self.messages[number];
        message.state.row = Some(Row::Blocked { is_due });
        (message.row_kind, message.is_retry) = (kind, !is_due);
        message.has_place = true;
        self.order.push(number);
    }

    fn run_row(&mut self, number: usize) {
        let Message {
            state,
            behavior,
            is_rerunning,
            row_kind,
            topic,
            ..
        } = self.messages[number];
        let has_ended = state.is_claimed || (state.is_discarded() && state.stops_copies());
        let is_ordered = self.order.contains(&number);
        let mut versions = self
            .running
            .iter()
            .filter(|it| it.topics().contains(&topic));
        let blocks = |it: &Version| is_ordered && (self.is_stored(*it) || self.keeps_order(*it));
        let dead = versions.next().is_some_and(blocks).then_some(Row::Blocking);
        let ends_dead =
            state.is_dead() || matches!(behavior, Behavior::Reject | Behavior::TransformRejects);
        self.events.is_racy |= ends_dead && versions.any(|it| blocks(it) != dead.is_some());
        if state.letter == Some(Letter::Replayed) && is_ordered {
            self.events.replays_in_order += 1;
        }
        self.state(number).row = if behavior == Behavior::TransformFails {
            DELAYED
        } else if has_ended && !is_rerunning {
            None
        } else if behavior == Behavior::TransformRejects {
            // No handler has failed, so the hook does not run.
            self.state(number).letter = Some(Letter::Open);
            dead
        } else if state.is_dead() {
            dead
        } else if behavior == Behavior::Reject {
            self.reject(number);
            dead
        } else if matches!(behavior, Behavior::Fail | Behavior::Postpone) {
            self.messages[number].is_retry = true;
            DELAYED
        } else if behavior == Behavior::TooEarly {
            self.order.retain(|&it| it != number);
            self.messages[number].has_place = false;
            self.events.left_key += usize::from(is_ordered);
            DELAYED
        } else if self.commit(number) {
            self.events
                .ordered_effects
                .extend(is_ordered.then_some(number));
            // A row that was parked without a key ends with the ack, and any other with the commit.
            let is_parked = row_kind == RowKind::Parked && !self.is_stored(self.running[0]);
            (self.crashes(number, FailPoint::AfterCommit) && is_parked).then_some(Row::Leased)
        } else {
            Some(Row::Leased)
        };
    }

    /// Returns `false` if the process crashes first.
    fn commit(&mut self, number: usize) -> bool {
        if self.crashes(number, FailPoint::BeforeCommit) {
            return false;
        }
        let message = &mut self.messages[number];
        message.state.effects += 1;
        message.state.outgoing_ids += 1;
        message.resendable += 1;
        message.is_rerunning = false;
        if !message.state.is_claimed {
            (message.state.is_claimed, message.claimed_on) = (true, self.today);
        }
        true
    }

    fn reject(&mut self, number: usize) {
        let message = &mut self.messages[number];
        message.state.letter = Some(Letter::Open);
        if self.has_hook && !message.is_rerunning && !message.is_compensated {
            message.is_compensated = true;
            // If the first run was forgotten, the hook publishes under the same id again.
            message.state.outgoing_ids += u32::from(message.state.compensations == 0);
            message.state.compensations += 1;
            message.resendable += 1;
        }
    }

    fn crashes(&mut self, number: usize, point: FailPoint) -> bool {
        self.messages[number].behavior == Behavior::Crash(point)
            && !std::mem::replace(&mut self.events.crashes, true)
    }

    fn rewind(&mut self, first: usize) {
        let always_finds_row = self.is_stored(self.queue.version) || self.has_hook;
        for number in first..self.messages.len() {
            let message = &self.messages[number];
            // These copies share transactions. One that runs again alone finds its waiting original, while one that
            // runs only once overtakes it. Either result is correct, so only `Duplicate` sends such a copy.
            let finds_key = self.keeps_order(self.queue.version) && self.order.contains(&number);
            let is_certain = always_finds_row || finds_key || !message.state.is_waiting();
            if self.queue.carries(message.topic) && self.is_covered(message) && is_certain {
                self.events.rewound.push(number);
                self.receive(number, false);
            }
        }
    }

    fn rerun(&mut self, number: usize) {
        let message = &mut self.messages[number];
        message.reruns += 1;
        (message.is_rerunning, message.state.row) = (true, DUE);
        (message.row_kind, message.is_retry) = (RowKind::Stored, true);
        self.reorder(number);
    }

    fn replay(&mut self, number: usize, allowed: Letter) {
        let Message {
            state,
            is_rerunning,
            ..
        } = &mut self.messages[number];
        let is_duplicate = state.is_claimed && !*is_rerunning;
        if is_duplicate || state.is_waiting() || state.letter != Some(allowed) {
            self.events.is_refused = true;
        } else {
            (state.letter, state.row) = (Some(Letter::Replayed), DUE);
            self.messages[number].is_retry = true;
            self.reorder(number);
        }
    }

    fn discard(&mut self, number: usize) {
        let message = &mut self.messages[number];
        let state = message.state;
        message.state.letter = Some(Letter::Discarded {
            was_open: state.is_dead(),
        });
        message.discarded_on = Some(self.today);
        if state.is_dead() && !state.is_waiting() {
            (message.is_rerunning, message.state.row) = (false, None);
            self.reorder(number);
        }
    }

    /// After an operator's change, the key's oldest message goes first, unless its head is leased or blocks it.
    fn reorder(&mut self, changed: usize) {
        if !self.order.contains(&changed) {
            return;
        }
        for number in self.with_key(key_of(changed)) {
            if let Some(Row::Pending { is_due }) = self.state(number).row {
                self.state(number).row = Some(Row::Blocked { is_due });
            }
        }
    }

    fn advance_keys(&mut self) {
        for numbers in [self.with_key(0), self.with_key(1)] {
            if numbers
                .iter()
                .all(|&it| matches!(self.state(it).row, Some(Row::Blocked { .. })))
                && let Some(&oldest) = numbers.first()
                && let Some(Row::Blocked { is_due }) = self.state(oldest).row
            {
                self.state(oldest).row = Some(Row::Pending { is_due });
            }
        }
    }

    fn with_key(&self, key: usize) -> Vec<usize> {
        let numbers = self.order.iter().copied();
        numbers
            .filter(|&it| key_of(it) == key && self.messages[it].state.row.is_some())
            .collect()
    }

    /// Without `created_at`, the guarantee covers only the copies that arrive within the retention.
    fn is_covered(&self, message: &Message) -> bool {
        self.settings.has_created_at
            || self.today < message.created_on + self.settings.retention_days
    }

    fn handles(&self, topic: Topic) -> bool {
        self.running.iter().any(|it| it.topics().contains(&topic))
    }

    fn new_topic(&self, step: Step) -> Topic {
        if self.handles(step.topic) {
            step.topic
        } else {
            Topic::Payment
        }
    }

    /// Returns the queue that gets a step's delivery, if there is one.
    fn queue_for(&self, step: Step, topic: Topic) -> Option<Queue> {
        [step.version, step.version.other()]
            .into_iter()
            .filter(|it| self.running.contains(it))
            .flat_map(Version::queues)
            .find(|&it| it.carries(topic) && (self.broker.is_empty() || it == self.queue))
    }

    fn is_receiving(&self, queue: Queue) -> bool {
        self.is_stored(queue.version) || !self.is_paused
    }

    fn state(&mut self, number: usize) -> &mut State {
        &mut self.messages[number].state
    }

    fn rows(&mut self) -> impl Iterator<Item = &mut Row> {
        let routed = self.messages.iter_mut();
        let routed = routed.filter_map(|it| it.state.row.as_mut());
        routed.chain(self.unrouted.as_mut().map(|(_, row)| row))
    }

    fn has_unrouted_row(&self, number: usize) -> bool {
        self.unrouted.is_some_and(|(it, _)| it == number)
    }

    /// Returns the unrouted message, if its row is in this state.
    fn unrouted_in(&self, state: Option<Row>) -> Option<usize> {
        let (number, row) = self.unrouted?;
        (Some(row) == state).then_some(number)
    }
}
