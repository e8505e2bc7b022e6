//! The system under test: two services, a mailer and a relay on one database, a broker and an operator.
//!
//! A test cannot move every clock, so the model's days lie in the past. New rows are backdated to the model's day, and
//! the recorded retention is longer by the distance from that day to the real time.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use inbox_core::__internal::stored_id;
use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{DROP_INBOX_TABLES, TestDatabase, unique, workers};
use inbox_runtime::__internal::{HandlerSpec, Isolation, Mode};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{
    Admin, AdminError, DeadLetterReason, Filter, Operator, ReplayOutcome, RerunRequest,
};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::Tables;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Envelope, Inbox, InboxBuilder, Place, SourceConfig};
use sqlx::{Database as _, Pool, Postgres, Sqlite};

use crate::model::{
    DoneRow, LAST_DAY, Letter, Model, Row, RowKind, SERVICES, Service, State, key_of,
};
use crate::operation::{Behavior, Operation, Setup, Step};
use crate::process::{Process, Script, Scripted, destination, transform};
use crate::version::{MAILER, PAYMENTS, REFUNDS, Version};

const HOUR: u64 = 60 * 60;
const DAY: u64 = 24 * HOUR;
const TICK: Duration = Duration::from_millis(2);
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The `Typed` of a dead letter, as a number.
const TYPED: &str =
    "CASE WHEN message_type IS NULL THEN 0 WHEN message_type = 'unknown' THEN 1 ELSE 2 END";

pub(crate) struct System<Db: TestDatabase> {
    pub(crate) admin: Admin<Db, Operator>,
    pool: Pool<Db>,
    setup: Setup,
    /// How long the system gets to reach the model's state.
    time_limit: Duration,
    /// The Unix time of noon on the model's first day.
    first_day: u64,
    broker: MemoryBroker,
    scripts: [Arc<Mutex<Script>>; 2],
    /// Indexed by service and version.
    processes: [[Option<Process>; 2]; 2],
    mailer: Option<Process>,
    _relay: Process,
}

/// One service's rows in the database.
#[derive(Default)]
pub(crate) struct Snapshot {
    pub(crate) states: Vec<State>,
    /// The messages in the ledger, oldest first.
    effects: Vec<usize>,
    /// The done rows, by the numbers of their messages.
    pub(crate) done_rows: BTreeMap<usize, DoneRow>,
    /// The rows without an id.
    unrouted: Vec<Row>,
    /// The messages whose unfinished rows have an ordering key, oldest first.
    keyed_rows: Vec<(usize, RowKind)>,
}

impl<Db: TestDatabase> System<Db> {
    pub(crate) async fn start(
        pool: &Pool<Db>,
        setup: Setup,
        model: &Model,
        time_limit: Duration,
    ) -> Self {
        Db::run(pool, &format!("{DROP_INBOX_TABLES} DELETE FROM ledger")).await;
        inbox_runtime::migrate(pool).await.unwrap();
        let broker = MemoryBroker::new();
        let relay = Inbox::builder(separate(pool))
            .relay(broker.clone())
            .retention(Retention::default().purge(None))
            .poll_interval(POLL_INTERVAL)
            .report_interval(None);
        let mut system = Self {
            admin: Admin::open(pool.clone(), &Tables::default())
                .await
                .unwrap()
                .as_operator("ada"),
            pool: pool.clone(),
            setup,
            time_limit,
            first_day: (now() / DAY - u64::from(LAST_DAY) - 1) * DAY + 12 * HOUR,
            broker,
            scripts: Default::default(),
            processes: Default::default(),
            mailer: None,
            _relay: Process::start(relay, Arc::default()).await,
        };
        system.replace_mailer(model.mailer).await;
        for (number, service) in model.services.iter().enumerate() {
            // Later processes have the shorter, real retention, which must not replace the recorded one.
            let distance = now() - system.first_day - HOUR;
            system
                .builder(pool.clone(), number, service, service.running[0], distance)
                .build()
                .await
                .unwrap();
            system.deploy(number, service).await;
        }
        system
    }

    /// Performs a step that the model has already applied.
    pub(crate) async fn apply(&mut self, step: Step, message: usize, model: &Model) {
        let service = &model.services[step.service];
        *self.scripts[step.service].lock().unwrap() = Script {
            behaviors: service.messages.iter().map(|it| it.behavior).collect(),
            crash: match step.operation.behavior() {
                Some(Behavior::Crash(point)) if service.events.crashes => {
                    Some((point, Some(self.identity(message).0)))
                }
                _ => None,
            },
        };
        let is_refused = match self.operate(step, message, service).await {
            Ok(is_accepted) => !is_accepted,
            Err(
                AdminError::NeedsForce { .. }
                | AdminError::DeadLetterNotFound { .. }
                | AdminError::Erased { .. }
                | AdminError::NotWaiting { .. }
                | AdminError::ReplayQueued { .. }
                | AdminError::Unfinished { .. },
            ) => true,
            Err(error) => panic!("{error:?}"),
        };
        assert_eq!(
            is_refused, service.events.is_refused,
            "is the operation refused?"
        );
        let mut time_limit = TimeLimit::new(self.time_limit);
        while self.scripts[step.service].lock().unwrap().crash.is_some() {
            assert!(
                time_limit.has_time_left(),
                "the message did not reach its fail point"
            );
            tokio::time::sleep(TICK).await;
        }
        if service.events.crashes {
            self.kill(step.service, service.running[0]);
        } else if matches!(step.operation, Operation::SwitchMode | Operation::Retire) {
            self.kill(step.service, step.version);
        }
        if step.operation == Operation::ReplaceMailer {
            self.replace_mailer(model.mailer).await;
        }
        self.deploy(step.service, service).await;
    }

    /// Waits until the system is idle and agrees with the model.
    pub(crate) async fn compare(&self, model: &Model) -> [Snapshot; 2] {
        let (mut time_limit, mut pause) = (TimeLimit::new(self.time_limit), TICK);
        loop {
            match self.check(model).await {
                Ok(snapshots) => return snapshots,
                Err(difference) => assert!(time_limit.has_time_left(), "{difference}"),
            }
            tokio::time::sleep(pause).await;
            pause += TICK;
        }
    }

    /// Returns the last day whose messages are below a consumer's watermark.
    pub(crate) async fn watermark(&self, consumer: &str) -> Option<u32> {
        let records = self.admin.consumers().await.unwrap();
        let watermark = records.iter().find(|it| it.name == consumer)?.watermark?;
        (0..=LAST_DAY).rfind(|&day| UNIX_EPOCH + Duration::from_secs(self.noon(day)) < watermark)
    }

    /// Reads all tables in one statement.
    pub(crate) async fn snapshots(&self, model: &Model) -> [Snapshot; 2] {
        let due = format!(
            "CASE WHEN next_attempt_at < {} THEN 'due' ELSE 'delayed' END",
            Db::in_seconds(60)
        );
        let mut select = format!(
            "SELECT concat_ws(' ', account, msg_id), id FROM ledger
             UNION ALL SELECT concat_ws(' ', min(destination), 'sent'), 0 FROM inbox_outbox
                 WHERE is_local = 0 GROUP BY message_id HAVING count(sent_at) = count(*)
             UNION ALL SELECT concat_ws(' ', consumer_name, message_id,
                 CASE WHEN is_stored >= 2 THEN 'parked' WHEN length(payload) > 0 THEN 'kept' ELSE 'erased' END), 0
                 FROM inbox_messages WHERE status = 'done'
             UNION ALL SELECT concat_ws(' ', consumer_name, message_id, 'keyed', is_stored), id FROM inbox_messages
                 WHERE status NOT IN ('done', 'dead') AND ordering_key IS NOT NULL
             UNION ALL SELECT concat_ws(' ', consumer_name, message_id, 'claim'), 0 FROM inbox_processed_messages
             UNION ALL SELECT concat_ws(' ', COALESCE(consumer_name, recipients), message_id, 'letter',
                 CASE WHEN consumer_name IS NULL THEN concat_ws(' ', 'unrouted', {TYPED}) END,
                 CASE WHEN discarded_at IS NOT NULL THEN 'discarded' END,
                 CASE WHEN status IN ('open', 'discarded') THEN reason END), 0 FROM inbox_dead_letters
                 WHERE reason <> 'collision' OR status = 'open'
             UNION ALL SELECT concat_ws(' ', consumer_name, message_id, status, {due}), 0 FROM inbox_messages
                 WHERE status NOT IN ('done', 'dead') OR claimed_at IS NOT NULL
             UNION ALL SELECT concat_ws(' ', older.consumer_name, older.message_id, 'overtaken'), 0
                 FROM inbox_messages older JOIN inbox_messages later ON later.consumer_name = older.consumer_name
                     AND later.ordering_key = older.ordering_key AND later.id > older.id AND later.status = 'done'
                 WHERE older.status NOT IN ('done', 'dead') AND older.is_retry = 0"
        );
        if self.is_partitioned() {
            select += " UNION ALL SELECT concat_ws(' ', consumer_name, message_id, 'claim'), 0 FROM inbox_partitioned_claims";
        }
        let mut snapshots = model.services.each_ref().map(|service| Snapshot {
            states: vec![State::default(); service.messages.len()],
            ..Snapshot::default()
        });
        for line in Db::texts(&self.pool, &format!("{select} ORDER BY 2")).await {
            let words = Vec::from_iter(line.split(' '));
            // PostgreSQL's search for the head of a key would skip such a row.
            assert!(
                !words.contains(&"overtaken"),
                "an unfinished first delivery is older than a done row of its key: {line:?}"
            );
            // The ids of its messages are derived, so `check` counts its rows instead.
            if words[0] == MAILER && !words.contains(&"letter") {
                continue;
            }
            let service = SERVICES
                .iter()
                .position(|it| it.consumer == words[0])
                .unwrap();
            let snapshot = &mut snapshots[service];
            if let Some(row) = row_of(&words[1..]) {
                snapshot.unrouted.push(row);
                continue;
            }
            let number = number_of(words[1]);
            let state = &mut snapshot.states[number];
            match words[2..] {
                ["ran", "hook"] => state.compensations += 1,
                ["ran", handler] => {
                    let topic = model.services[service].messages[number].topic;
                    assert_eq!(handler, topic.handler(), "the wrong handler: {line:?}");
                    state.effects += 1;
                    snapshot.effects.push(number);
                }
                ["notified"] => state.notices += 1,
                ["sent"] => state.outgoing_ids += 1,
                ["kept"] => _ = snapshot.done_rows.insert(number, DoneRow::WithPayload),
                ["erased"] => _ = snapshot.done_rows.insert(number, DoneRow::Erased),
                ["parked"] => _ = snapshot.done_rows.insert(number, DoneRow::ParkedInOrder),
                ["keyed", "1"] => snapshot.keyed_rows.push((number, RowKind::Stored)),
                ["keyed", "2" | "3"] => snapshot.keyed_rows.push((number, RowKind::ParkedInOrder)),
                ["claim"] if !state.is_claimed => state.is_claimed = true,
                ["letter", "unrouted", typed, ref reason @ ..] => {
                    let letter = match reason {
                        [] => Letter::Replayed,
                        ["rejected" | "unknown_type"] => Letter::Open,
                        _ => panic!("an unexpected reason: {line:?}"),
                    };
                    let earlier =
                        state.unrouted_letters[typed.parse::<usize>().unwrap()].replace(letter);
                    assert_eq!(earlier, None, "a second dead letter: {line:?}");
                }
                ["letter", "collision"] if !state.has_collision => state.has_collision = true,
                ["letter", ..] if state.letter.is_some() => {
                    panic!("a second dead letter: {line:?}")
                }
                ["letter"] => state.letter = Some(Letter::Replayed),
                ["letter", "discarded", ref reason @ ..] => {
                    state.letter = Some(Letter::Discarded {
                        was_open: !reason.is_empty(),
                    })
                }
                ["letter", "late"] => state.letter = Some(Letter::Late),
                ["letter", "rejected" | "canceled"] => state.letter = Some(Letter::Open),
                _ if let Some(row) = row_of(&words[2..]) => state.row = Some(row),
                _ => panic!("an unexpected row: {line:?}"),
            }
        }
        snapshots
    }

    /// Returns the snapshots, or describes the first difference.
    async fn check(&self, model: &Model) -> Result<[Snapshot; 2], String> {
        // The broker comes first, because a message leaves it only after the database has it.
        for (service, processes) in model.services.iter().zip(&self.processes) {
            let consumer = service.settings.consumer;
            let queue = self.broker.queue_state(&service.queue.name(consumer));
            for health in processes.iter().flatten().map(|it| it.monitor.health()) {
                if (queue.ready, queue.outstanding) != (service.broker.len(), 0)
                    || health.alerts.has(AlertKind::Paused) != service.is_paused
                {
                    return Err(format!("{consumer} is not idle: {queue:?}, {health:?}"));
                }
            }
        }
        let snapshots = self.snapshots(model).await;
        for (service, snapshot) in model.services.iter().zip(&snapshots) {
            let consumer = service.settings.consumer;
            for (number, &actual) in snapshot.states.iter().enumerate() {
                let expected = service.messages[number].state;
                if actual != expected {
                    return Err(format!(
                        "message {number} of {consumer} is {actual:?}, but must be {expected:?}"
                    ));
                }
                let sent = self
                    .broker
                    .queue_state(&destination(consumer, number))
                    .ready;
                let resent = service.messages[number].resent;
                if sent != (expected.effects + expected.compensations + resent) as usize {
                    return Err(format!(
                        "{consumer} sent {sent} messages for message {number}"
                    ));
                }
            }
            if snapshot.unrouted != service.unrouted.map(|(_, row)| row).as_slice() {
                return Err(format!(
                    "the unrouted rows of {consumer} are {:?}, but must be {:?}",
                    snapshot.unrouted, service.unrouted
                ));
            }
            let mut keyed_rows = snapshot.keyed_rows.clone();
            keyed_rows.sort_by_key(|&(number, _)| key_of(number));
            if keyed_rows != service.keyed_rows() {
                return Err(format!(
                    "the rows with a key of {consumer} are {keyed_rows:?}, but must be {:?}",
                    service.keyed_rows()
                ));
            }
            let (mut actual, mut expected) = (
                snapshot.effects.clone(),
                service.events.ordered_effects.clone(),
            );
            actual.retain(|it| expected.contains(it));
            // A rerun also has effects from earlier steps.
            actual.drain(..actual.len() - expected.len());
            actual.sort_by_key(|&it| key_of(it));
            expected.sort_by_key(|&it| key_of(it));
            assert_eq!(actual, expected, "the order of {consumer}");
        }
        let messages = model.services.iter().flat_map(|it| &it.messages);
        let expected: u32 = messages.map(|it| it.state.waiting_notices()).sum();
        let unfinished = format!(
            "SELECT (SELECT count(*) FROM inbox_outbox WHERE status <> 'sent')
                 + (SELECT count(*) FROM inbox_messages WHERE consumer_name = '{MAILER}' AND status <> 'done')"
        );
        let actual = Db::number(&self.pool, &unfinished).await;
        if actual != i64::from(expected) {
            return Err(format!(
                "{actual} published messages are unfinished, instead of {expected}"
            ));
        }
        assert_eq!(
            self.broker.queue_state(MAILER).ready,
            0,
            "local messages at the broker"
        );
        Ok(snapshots)
    }

    /// Returns `false` if a replay queued nothing.
    async fn operate(
        &self,
        step: Step,
        message: usize,
        service: &Service,
    ) -> Result<bool, AdminError> {
        use Operation::*;
        let (admin, consumer) = (&self.admin, service.settings.consumer);
        let (letters, messages) = (admin.dead_letters(), admin.messages());
        let (id, tenant) = self.identity(message);
        let mut filter = Filter::new().message_ids([id.as_str()]);
        if let Some(tenant) = &tenant {
            filter = filter.tenant(tenant);
        }
        let id = stored_id(&id, tenant.as_deref());
        let id_of =
            async |rows: String| Db::number(&self.pool, &format!("SELECT id FROM {rows}")).await;
        let id_in = |table, condition| {
            id_of(format!(
                "inbox_{table} WHERE consumer_name = '{consumer}' AND message_id = '{id}' AND {condition}"
            ))
        };
        let own_letter = || id_in("dead_letters", "reason <> 'collision'");
        let collision = || id_in("dead_letters", "reason = 'collision'");
        let own_row = || id_in("messages", "TRUE");
        let queue = &service.queue.name(consumer);
        match step.operation {
            Deliver(_) | Duplicate(_) => {
                self.broker.publish(queue, self.envelope(service, message))
            }
            Redeliver(_) => self
                .broker
                .publish_redelivered(queue, self.envelope(service, message)),
            Rewind(_) => {
                for &number in &service.events.rewound {
                    self.broker.publish(queue, self.envelope(service, number));
                }
            }
            Collide => {
                // If a handler ever got this payload, it would count as a second effect of the message.
                let mut other = self.envelope(service, message);
                other.payload = [&other.payload[..], b" "].concat().into();
                self.broker.publish_redelivered(queue, other);
            }
            ReplayCollision => {
                let refused = letters.replay(collision().await).await;
                assert!(refused.is_err(), "an id was given up without force");
                let filter = filter
                    .consumer(consumer)
                    .reason(DeadLetterReason::Collision);
                return Ok(letters.force_replay_all(&filter, drop).await?.changed == 1);
            }
            ForgetCollision => letters.forget(collision().await).await?,
            Rerun(_) => {
                let ticket = unique("ticket");
                let request = RerunRequest::new(&ticket, "the VAT was wrong");
                let filter = filter.consumer(consumer);
                return Ok(messages.rerun(&filter, request, drop).await?.queued > 0);
            }
            Replay(_) => {
                return Ok(letters.replay(own_letter().await).await? == ReplayOutcome::Queued);
            }
            ForceReplay(_) => {
                return Ok(letters.force_replay(own_letter().await).await? == ReplayOutcome::Queued);
            }
            RetryNow(_) => {
                _ = messages
                    .retry_now(&Filter::new().id(own_row().await), drop)
                    .await?
            }
            ReplayUnrouted(_) => {
                let letter = id_of(format!(
                    "inbox_dead_letters WHERE recipients = '{consumer}' AND message_id = '{id}' AND status = 'open' \
                     ORDER BY {TYPED} LIMIT 1"
                ));
                // Whether it needs force depends on its real age, and the model has made sure that it is safe.
                return Ok(letters.force_replay(letter.await).await? == ReplayOutcome::Queued);
            }
            RetryUnrouted(_) => {
                let row = id_of(format!(
                    "inbox_messages WHERE consumer_name = '{consumer}' AND message_id IS NULL"
                ));
                let filter = Filter::new().id(row.await);
                messages.retry_now(&filter, drop).await?;
            }
            Discard => letters.discard(own_letter().await).await?,
            Forget => letters.forget(own_letter().await).await?,
            Cancel => messages.dead_letter(own_row().await).await?,
            Skip => messages.skip(own_row().await).await?,
            Erase => match admin.erase(&filter.all_consumers()).await {
                // Another message may wait without an id.
                Ok(_) | Err(AdminError::PartlyErased { .. }) => {}
                Err(error) => return Err(error),
            },
            Pause => _ = admin.pause(consumer).await?,
            Resume => _ = admin.resume(consumer).await?,
            Resend => _ = admin.outbox().resend(&Filter::new(), drop).await?,
            Fix | SwitchMode | Deploy | Retire | ReplaceMailer => {}
            ExpireLeases => {
                self.end_waits(&format!(
                    "status = 'processing' AND consumer_name = '{consumer}'"
                ))
                .await
            }
            AdvanceTime => {
                self.backdate(service.today - 1).await;
                let update = format!(
                    "UPDATE inbox_consumers SET processed_retention_secs = processed_retention_secs - {DAY}"
                );
                Db::run(&self.pool, &update).await;
                self.end_waits("status IN ('pending', 'waiting')").await;
            }
            Purge => {
                self.backdate(service.today).await;
                admin.purge(&Filter::new().all_consumers(), drop).await?;
            }
        }
        Ok(true)
    }

    async fn end_waits(&self, condition: &str) {
        let update = format!(
            "UPDATE inbox_messages SET next_attempt_at = {} WHERE {condition}",
            Db::in_seconds(0)
        );
        Db::run(&self.pool, &update).await;
    }

    /// Moves the times that were written since the last call to the model's `day`.
    async fn backdate(&self, day: u32) {
        let (age, recent) = (
            (now() - self.noon(day)).cast_signed(),
            Db::in_seconds(-3600),
        );
        let mut columns = vec![
            ("processed_messages", "received_at"),
            ("attempts", "last_failed_at"),
            ("messages", "done_at"),
            ("dead_letters", "replayed_at"),
            ("dead_letters", "discarded_at"),
        ];
        columns.extend(
            self.is_partitioned()
                .then_some(("partitioned_claims", "received_at")),
        );
        // Each column gets another minute, so that a discard stays later than a replay.
        let update = |((table, column), minute): (_, i64)| {
            let then = Db::in_seconds(minute * 60 - age);
            format!("UPDATE inbox_{table} SET {column} = {then} WHERE {column} > {recent};")
        };
        Db::run(
            &self.pool,
            &String::from_iter(columns.into_iter().zip(0..).map(update)),
        )
        .await;
    }

    fn kill(&mut self, number: usize, version: Version) {
        self.processes[number][version as usize] = None;
        for queue in version.queues() {
            self.broker
                .disconnect(&queue.name(SERVICES[number].consumer));
        }
    }

    async fn replace_mailer(&mut self, version: Version) {
        self.mailer = None;
        let spec = HandlerSpec::new(MAILER, "notify").on(version.notices());
        // Its claims outlast the model's days, so that a repeated id is always a duplicate.
        let retention = Retention::from(Duration::from_secs(60 * DAY));
        let mailer = Inbox::builder(separate(&self.pool))
            .source(MAILER, SourceConfig::local())
            .register(Scripted::<Db>::new(spec, &Arc::default(), false))
            .concurrency(1)
            .retention(retention.purge(None))
            .poll_interval(POLL_INTERVAL)
            .report_interval(None);
        self.mailer = Some(Process::start(mailer, Arc::default()).await);
    }

    /// Starts each version that should be running and is not.
    async fn deploy(&mut self, number: usize, service: &Service) {
        for &version in &service.running {
            if self.processes[number][version as usize].is_none() {
                let builder = self.builder(separate(&self.pool), number, service, version, 0);
                let process = Process::start(builder, Arc::clone(&self.scripts[number])).await;
                self.processes[number][version as usize] = Some(process);
            }
        }
    }

    fn builder(
        &self,
        pool: Pool<Db>,
        number: usize,
        service: &Service,
        version: Version,
        extra_seconds: u64,
    ) -> InboxBuilder<Db> {
        let settings = service.settings;
        let mut spec = HandlerSpec::new(settings.consumer, "handle")
            .mode(if service.is_stored(version) {
                Mode::Stored
            } else {
                Mode::Inline
            })
            .order_by(const { &Place::header("key") })
            .messages_per_transaction(16)
            .max_attempts(1000);
        let processed =
            Duration::from_secs(u64::from(settings.retention_days) * DAY + extra_seconds);
        let mut retention = Retention::from(processed)
            .stored(Duration::from_hours(1))
            .purge(None);
        if settings.has_created_at {
            spec = spec.created_at(const { &Place::header("created-at") });
            if self.is_partitioned() {
                retention = retention.partitioned(Partitions::Daily);
            }
        } else if Db::NAME != Sqlite::NAME {
            spec = spec.isolation(Isolation::RepeatableRead);
        }
        let mut builder = Inbox::builder(pool)
            .circuit_breaker(None)
            .concurrency(workers::<Db>(2))
            .retention(retention)
            .lease(Duration::from_hours(1))
            .poll_interval(POLL_INTERVAL)
            .report_interval(None);
        for queue in version.queues() {
            let source = self.broker.queue(&queue.name(settings.consumer));
            let mut source = SourceConfig::new(source.with_capabilities(Capabilities::new()));
            if !service.keeps_order(version) {
                source = source.unordered();
            }
            if service.has_transform {
                let script = Arc::clone(&self.scripts[number]);
                source = source
                    .transform(move |message| ready(transform(&script, message)))
                    .id(Place::IdProperty)
                    .max_hold(TICK);
            }
            builder = builder.source(queue.source, source);
        }
        if version == Version::New {
            builder = builder.shared_id_space([PAYMENTS, REFUNDS]);
        }
        for topic in version.topics() {
            let mut spec = spec.from(topic.sources()).on(topic.types());
            spec.name = topic.handler();
            builder = builder.register(Scripted::<Db>::new(
                spec,
                &self.scripts[number],
                service.has_hook,
            ));
        }
        match self.setup.has_tenants {
            true => builder.tenant(Place::header("tenant")),
            false => builder,
        }
    }

    fn envelope(&self, service: &Service, number: usize) -> Envelope {
        let (id, tenant) = self.identity(number);
        let created_at = self.noon(service.messages[number].created_on);
        let envelope = Envelope::json(&(service.settings.consumer, number))
            .unwrap()
            .id(id)
            .header("created-at", created_at.to_string());
        let type_name = service.messages[number].topic.types()[0];
        let envelope = match service.has_transform {
            true => envelope.header("kind", type_name),
            false => envelope.message_type(type_name),
        };
        match tenant {
            Some(tenant) => envelope.header("tenant", tenant).header("key", "the same"),
            None => envelope.header("key", key_of(number).to_string()),
        }
    }

    /// Returns a message's id and tenant, which add up to its number.
    fn identity(&self, number: usize) -> (String, Option<String>) {
        let tenant = self.setup.has_tenants.then_some(key_of(number));
        (
            (number - tenant.unwrap_or(0)).to_string(),
            tenant.map(|it| it.to_string()),
        )
    }

    fn noon(&self, day: u32) -> u64 {
        self.first_day + u64::from(day) * DAY
    }

    fn is_partitioned(&self) -> bool {
        self.setup.prefers_partitions && Db::NAME == Postgres::NAME
    }
}

/// Connections belong to the runtime that opened them, so each process needs its own pool.
fn separate<Db: TestDatabase>(pool: &Pool<Db>) -> Pool<Db> {
    let options = Clone::clone(&*pool.connect_options());
    pool.options().clone().connect_lazy_with(options)
}

/// Reads the status of a row, and whether it is due.
fn row_of(words: &[&str]) -> Option<Row> {
    let is_due = words.last() == Some(&"due");
    Some(match words {
        ["pending", _] => Row::Pending { is_due },
        ["waiting", _] => Row::Blocked { is_due },
        ["stopped", _] => Row::Blocking,
        // A head that has ended counts as leased until its key has advanced.
        ["processing" | "done" | "dead", _] => Row::Leased,
        _ => return None,
    })
}

fn number_of(stored_id: &str) -> usize {
    stored_id
        .split_terminator('\x1F')
        .map(|part| part.parse::<usize>().unwrap())
        .sum()
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}
