//! The model: the state that each message must be in after each operation, as the guide describes it.

use std::collections::VecDeque;

use inbox_runtime::testing::FailPoint;

use crate::operation::{Behavior, Operation, Step};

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
    pub(crate) is_claimed: bool,
    pub(crate) letter: Option<Letter>,
    pub(crate) row: Option<Row>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Letter {
    Open,
    Late,
    Replayed,
}

/// The state of a stored or parked message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Row {
    Pending {
        is_due: bool,
    },
    /// Another message is the head of its ordering key.
    Behind {
        is_due: bool,
    },
    /// Between steps, only a process that has crashed holds a lease.
    Leased,
    /// It was dead-lettered, and blocks its ordering key.
    Blocking,
}

const DUE: Option<Row> = Some(Row::Pending { is_due: true });
const DELAYED: Option<Row> = Some(Row::Pending { is_due: false });

impl State {
    fn is_dead(self) -> bool {
        matches!(self.letter, Some(Letter::Open | Letter::Late))
    }

    fn is_waiting(self) -> bool {
        self.row.is_some_and(|row| row != Row::Blocking)
    }

    fn is_unfinished(self) -> bool {
        self.is_dead() || self.is_waiting()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Message {
    pub(crate) state: State,
    pub(crate) behavior: Behavior,
    pub(crate) created_on: u32,
    label: u32,
    claimed_on: u32,
    was_discarded: bool,
}

/// The events that the latest step must cause.
#[derive(Debug, Default)]
pub(crate) struct Events {
    /// Whether `Admin` must refuse the operation.
    pub(crate) is_refused: bool,
    pub(crate) crashes: bool,
    /// The stored messages that take effect, in the order of each key.
    pub(crate) ordered_effects: Vec<usize>,
}

#[derive(Debug, Default)]
pub(crate) struct Service {
    pub(crate) settings: Settings,
    pub(crate) messages: Vec<Message>,
    /// The redeliveries that wait in the broker.
    pub(crate) broker: VecDeque<usize>,
    pub(crate) is_stored: bool,
    pub(crate) is_paused: bool,
    pub(crate) today: u32,
    pub(crate) events: Events,
    /// The stored messages, oldest first. A dead letter keeps its position for a replay.
    order: Vec<usize>,
    /// The last day whose claims may have been purged.
    pub(crate) watermark: Option<u32>,
}

pub(crate) struct Model {
    pub(crate) services: [Service; 2],
}

impl Model {
    pub(crate) fn new() -> Self {
        let mut services = SERVICES.map(|settings| Service {
            settings,
            ..Service::default()
        });
        services[1].is_stored = true;
        Self { services }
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
        // Without `created_at`, the guarantee covers only the copies that arrive within the retention.
        let is_covered = |it: &Message| {
            service.settings.has_created_at
                || service.today < it.created_on + service.settings.retention_days
        };
        let can_wait = |it: &Service| {
            it.today < LAST_DAY && (it.settings.has_created_at || it.broker.is_empty())
        };
        let message = match step.operation {
            Deliver(_) => service.messages.len(),
            // After the pause, this copy would race its original, and either result would be correct.
            Duplicate(_) if !service.is_receiving() => return None,
            Duplicate(_) | Redeliver(_) => pick(&is_covered)?,
            Replay(_) | Discard => pick(&|it| it.state.letter.is_some())?,
            ForceReplay(_) => {
                pick(&|it| it.state.letter == Some(Letter::Late) && it.state.effects == 0)?
            }
            RetryNow(_) => pick(&|it| it.state.row == DELAYED)?,
            Cancel => pick(&|it| it.state.is_waiting())?,
            Skip => pick(&|it| it.state.row == Some(Row::Blocking))?,
            ExpireLeases => pick(&|it| it.state.row == Some(Row::Leased))?,
            Erase => pick(&|_| true)?,
            Pause if service.is_paused => return None,
            Resume if !service.is_paused => return None,
            AdvanceTime if !self.services.iter().all(can_wait) => return None,
            Fix | Pause | Resume | SwitchMode | AdvanceTime | Purge => 0,
        };
        Some(message)
    }

    pub(crate) fn apply(&mut self, step: Step, message: usize) {
        let mut copies = self
            .services
            .iter()
            .filter_map(|it| it.messages.get(message));
        let is_refused =
            step.operation == Operation::Erase && copies.any(|it| it.state.is_unfinished());
        for (number, service) in self.services.iter_mut().enumerate() {
            service.events = Events {
                is_refused,
                ..Events::default()
            };
            if number == step.service
                || matches!(step.operation, Operation::AdvanceTime | Operation::Purge)
            {
                service.apply(step, message);
            }
            service.work();
            service.check_guarantee();
        }
    }
}

impl Service {
    /// Accepts that the purge removed a claim. The model says which claims may go, but not when they must.
    pub(crate) fn forget_claim(&mut self, number: usize) {
        let message = &mut self.messages[number];
        let day = if self.settings.has_created_at {
            message.created_on
        } else {
            message.claimed_on
        };
        assert!(
            Some(day) <= self.watermark && !message.state.is_unfinished(),
            "the purge removed a claim that {} needs for message {number}: {message:?}",
            self.settings.consumer
        );
        message.state.is_claimed = false;
    }

    fn check_guarantee(&self) {
        for (number, message) in self.messages.iter().enumerate() {
            let is_kept = message.state.is_unfinished() || self.broker.contains(&number);
            match message.state.effects {
                0 => assert!(is_kept || message.was_discarded, "message {number} is lost"),
                effects => assert_eq!(effects, 1, "message {number} is doubled"),
            }
        }
    }

    fn apply(
        &mut self,
        Step {
            operation, label, ..
        }: Step,
        number: usize,
    ) {
        use Operation::*;
        if let Deliver(_) = operation {
            self.messages.push(Message {
                created_on: self.today,
                label,
                ..Message::default()
            });
        }
        if let Some(behavior) = operation.behavior() {
            self.messages[number].behavior = behavior;
        }
        match operation {
            Deliver(_) | Redeliver(_) => self.broker.push_back(number),
            Duplicate(_) => self.receive(number, false),
            Replay(_) => self.replay(number, Letter::Open),
            ForceReplay(_) => self.replay(number, Letter::Late),
            RetryNow(_) => self.state(number).row = DUE,
            Discard => self.discard(number),
            Cancel if self.state(number).row == Some(Row::Leased) => self.events.is_refused = true,
            Cancel | Skip => {
                self.state(number).letter = Some(Letter::Open);
                self.state(number).row = None;
                self.reorder(number);
            }
            Erase => {}
            Fix => self
                .messages
                .iter_mut()
                .for_each(|it| it.behavior = Behavior::Succeed),
            Pause | Resume => self.is_paused = operation == Pause,
            SwitchMode => self.is_stored = !self.is_stored,
            ExpireLeases => self
                .rows()
                .filter(|row| **row == Row::Leased)
                .for_each(|row| *row = Row::Pending { is_due: true }),
            AdvanceTime => {
                self.today += 1;
                for row in self.rows() {
                    if let Row::Pending { is_due } | Row::Behind { is_due } = row {
                        *is_due = true;
                    }
                }
            }
            Purge => self.watermark = self.today.checked_sub(self.settings.retention_days),
        }
    }

    /// Runs the service until it is idle.
    fn work(&mut self) {
        loop {
            self.advance_keys();
            let due = self.messages.iter().position(|it| it.state.row == DUE);
            if self.is_receiving()
                && let Some(number) = self.broker.pop_front()
            {
                self.receive(number, true);
            } else if let Some(number) = due.filter(|_| !self.is_paused) {
                self.run_row(number);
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
        if self.is_stored && self.crashes(number, FailPoint::BeforeStore) {
            return self.broker.push_back(number);
        }
        let Message {
            state,
            behavior,
            created_on,
            ..
        } = self.messages[number];
        let is_late = self.settings.has_created_at && Some(created_on) <= self.watermark;
        let reads_history = is_redelivered || is_late || self.is_stored || state.letter.is_some();
        if state.is_claimed || (reads_history && state.is_unfinished()) {
            return;
        }
        match behavior {
            _ if is_late => self.state(number).letter = Some(Letter::Late),
            _ if self.is_stored => {
                self.state(number).row = Some(Row::Behind { is_due: true });
                self.order.push(number);
            }
            Behavior::Fail | Behavior::Postpone if state.is_unfinished() => {}
            Behavior::Fail | Behavior::Postpone => self.state(number).row = DELAYED,
            Behavior::Reject => self.state(number).letter = Some(Letter::Open),
            Behavior::Succeed | Behavior::Crash(_) => {
                if !self.commit(number) || self.crashes(number, FailPoint::AfterCommit) {
                    self.broker.push_back(number);
                }
            }
        }
    }

    fn run_row(&mut self, number: usize) {
        let Message {
            state, behavior, ..
        } = self.messages[number];
        let is_ordered = self.order.contains(&number);
        self.state(number).row = if state.is_claimed {
            self.order.retain(|&it| it != number);
            None
        } else if state.is_dead() || behavior == Behavior::Reject {
            self.state(number).letter = Some(Letter::Open);
            is_ordered.then_some(Row::Blocking)
        } else if matches!(behavior, Behavior::Fail | Behavior::Postpone) {
            DELAYED
        } else if self.commit(number) {
            self.events
                .ordered_effects
                .extend(self.order.extract_if(.., |it| *it == number));
            // A stored row ends with the commit, and a parked row with the ack.
            let is_parked = !is_ordered && !self.is_stored;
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
        message.state.is_claimed = true;
        message.claimed_on = self.today;
        true
    }

    fn crashes(&mut self, number: usize, point: FailPoint) -> bool {
        self.messages[number].behavior == Behavior::Crash(point)
            && !std::mem::replace(&mut self.events.crashes, true)
    }

    fn replay(&mut self, number: usize, allowed: Letter) {
        let state = self.state(number);
        if state.is_claimed || state.is_waiting() || state.letter != Some(allowed) {
            self.events.is_refused = true;
        } else {
            (state.letter, state.row) = (Some(Letter::Replayed), DUE);
            self.reorder(number);
        }
    }

    fn discard(&mut self, number: usize) {
        let state = *self.state(number);
        self.state(number).letter = None;
        if state.is_dead() && !state.is_waiting() {
            self.messages[number].was_discarded = true;
            self.state(number).row = None;
            self.reorder(number);
            self.order.retain(|&it| it != number);
        }
    }

    /// After an operator's change, the key's oldest message goes first, unless its head is leased or blocks it.
    fn reorder(&mut self, changed: usize) {
        if !self.order.contains(&changed) {
            return;
        }
        for number in self.with_key(key_of(changed)) {
            if let Some(Row::Pending { is_due }) = self.state(number).row {
                self.state(number).row = Some(Row::Behind { is_due });
            }
        }
    }

    fn advance_keys(&mut self) {
        for numbers in [self.with_key(0), self.with_key(1)] {
            if numbers
                .iter()
                .all(|&it| matches!(self.state(it).row, Some(Row::Behind { .. })))
                && let Some(&oldest) = numbers.first()
                && let Some(Row::Behind { is_due }) = self.state(oldest).row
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

    fn is_receiving(&self) -> bool {
        self.is_stored || !self.is_paused
    }

    fn state(&mut self, number: usize) -> &mut State {
        &mut self.messages[number].state
    }

    fn rows(&mut self) -> impl Iterator<Item = &mut Row> {
        self.messages
            .iter_mut()
            .filter_map(|it| it.state.row.as_mut())
    }
}
