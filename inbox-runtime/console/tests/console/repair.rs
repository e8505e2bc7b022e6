//! Follows the guide's "Repairing a wrong id" with its own SQL and commands, and the cases that `show` lists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::nats::TestStream;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
    on_each_database_tiered,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::IdempotencyKey;
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, SourceConfig, State, Steps, Tx, inbox_handler,
};

use crate::cli::{inbox, url_of};

const GUIDE: &str = include_str!("../../../docs/runbooks/repairing-ids.md");

const WRONG: &str = "payload:/member";
const RIGHT: &str = "payload:/event_id";
const SCOPED: &str = "'v2/' || event_id";

/// Returns the contents of a section's code blocks in one language.
fn blocks(heading: &str, language: &str) -> Vec<&'static str> {
    let section = GUIDE
        .split("\n##")
        .find(|it| it.trim_start_matches(['#', ' ']).starts_with(heading));
    let blocks = section.expect(heading).split("```");
    Vec::from_iter(
        blocks
            .filter_map(|it| it.strip_prefix(language))
            .map(str::trim),
    )
}

/// Changes the guide's SQL as it says for this database.
fn adapted<Db: TestDatabase>(sql: &str) -> String {
    const ID: &str = "convert_from(payload, 'UTF8')::json ->> 'event_id'";
    let changes: &[_] = match <Db as sqlx::Database>::NAME {
        "MySQL" => &[
            (
                "ON CONFLICT DO NOTHING",
                "ON DUPLICATE KEY UPDATE claim_nonce = claim_nonce",
            ),
            (
                ID,
                "JSON_VALUE(CONVERT(payload USING utf8mb4), '$.event_id')",
            ),
            (SCOPED, "concat('v2/', event_id)"),
        ],
        "SQLite" => &[(ID, "CAST(payload AS TEXT) ->> 'event_id'")],
        _ => &[],
    };
    changes.iter().fold(sql.to_owned(), |sql, (from, to)| {
        assert!(GUIDE.contains(to), "{to}");
        sql.replace(from, to)
    })
}

#[derive(serde::Deserialize)]
struct Booking {
    event_id: String,
    member: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    RejectedBeforeTheCall,
    RejectedInTheCall,
    RejectedAfterTheCall,
    Parked,
    /// Short enough to wait in memory, if a test raises `max_delay_in_memory`.
    Delayed,
}

/// The payment provider, and the handler's bug.
#[derive(Default)]
struct World {
    /// The idempotency keys with which each effect has made its call.
    keys: BTreeMap<String, BTreeSet<String>>,
    failure: Option<Failure>,
}

impl World {
    fn fail(&self, point: Failure) -> Result<(), HandlerError> {
        match point {
            _ if self.failure != Some(point) => Ok(()),
            Failure::Parked => Err(HandlerError::retry_after(Duration::from_hours(1), "later")),
            Failure::Delayed => Err(HandlerError::retry_after(Duration::from_secs(5), "soon")),
            _ => Err(HandlerError::reject("a bug")),
        }
    }
}

type Shared = Arc<Mutex<World>>;

fn booking(event: &str, member: &str, sent_at: u8) -> Envelope {
    let body = serde_json::json!({ "event_id": event, "member": member, "sent_at": sent_at });
    Envelope::new(body.to_string())
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "gym")]
    async fn book(booking: Booking, steps: Steps<Db>, State(world): State<Shared>) -> Result<(), HandlerError> {
        let fail = |point| world.lock().unwrap().fail(point);
        fail(Failure::RejectedBeforeTheCall)?;
        let charge = async |key| {
            world.lock().unwrap().keys.entry(booking.event_id.clone()).or_default().insert(key);
            fail(Failure::RejectedInTheCall)
        };
        steps.run("charge", charge).await?;
        fail(Failure::RejectedAfterTheCall)?;
        fail(Failure::Parked)?;
        fail(Failure::Delayed)?;
        let order = OrderPlaced { account: booking.member, amount: 1 };
        bill!(Db, order, booking.event_id, steps.begin().await);
        Ok(())
    }

    #[inbox_handler(consumer = "gym", mode = "stored")]
    async fn book_later(booking: Booking, steps: Steps<Db>, world: State<Shared>) -> Result<(), HandlerError> {
        book(booking, steps, world).await
    }

    /// A second consumer of the same source. Its effects are named `towel EVENT`.
    #[inbox_handler(consumer = "towels")]
    async fn lend(booking: Booking, steps: Steps<Db>, world: State<Shared>) -> Result<(), HandlerError> {
        book(Booking { event_id: format!("towel {}", booking.event_id), ..booking }, steps, world).await
    }

    /// Makes its call without a step, so the inbox has no record of it.
    #[inbox_handler(consumer = "gym")]
    async fn book_with_key(
        booking: Booking,
        tx: &mut Tx<Db>,
        key: IdempotencyKey,
        State(world): State<Shared>,
    ) -> Result<(), HandlerError> {
        world.lock().unwrap().keys.entry(booking.event_id.clone()).or_default().insert(key.step("charge"));
        world.lock().unwrap().fail(Failure::RejectedAfterTheCall)?;
        world.lock().unwrap().fail(Failure::Parked)?;
        let order = OrderPlaced { account: booking.member, amount: 1 };
        bill!(Db, order, booking.event_id, tx);
        Ok(())
    }

    struct Gym {
        sandbox: Sandbox<Db>,
        world: Shared,
        is_stored: bool,
        has_towels: bool,
        events: Mutex<BTreeSet<String>>,
    }

    impl Gym {
        async fn new(is_stored: bool) -> Self {
            let sandbox = Db::fresh(12).await;
            sandbox.run("CREATE VIEW bookings AS SELECT msg_id AS event_id FROM ledger WHERE msg_id NOT LIKE 'towel %'").await;
            sandbox.run("CREATE VIEW rentals AS SELECT substr(msg_id, 7) AS event_id FROM ledger WHERE msg_id LIKE 'towel %'").await;
            Self { sandbox, world: Shared::default(), is_stored, has_towels: false, events: Mutex::default() }
        }

        /// Returns the guide's commands or SQL for each consumer of the source.
        fn for_each_consumer(&self, text: &str) -> Vec<String> {
            let of_towels = self.has_towels.then(|| text.replace("gym", "towels").replace("bookings", "rentals"));
            Vec::from_iter([text.to_owned()].into_iter().chain(of_towels))
        }

        /// Takes step 2.
        async fn import(&self) {
            for sql in self.for_each_consumer(blocks("The steps", "sql")[1]) {
                self.sandbox.run(&adapted::<Db>(&sql)).await;
            }
        }

        fn source(&self, place: &str) -> SourceConfig {
            let queue = self.sandbox.broker.queue("orders").with_capabilities(Capabilities::new());
            SourceConfig::new(queue).id(place)
        }

        fn inbox(&self, source: SourceConfig) -> InboxBuilder<Db> {
            let builder = self.sandbox.builder().source("orders", source);
            let mut builder = builder.state(Arc::clone(&self.world)).fast_polls();
            if self.has_towels {
                builder = builder.register(lend::handler());
            }
            match self.is_stored {
                true => builder.register(book_later::handler()),
                false => builder.register(book::handler()),
            }
        }

        /// Unlike a handler with steps, this one also runs a message whose id is parked.
        async fn start_without_steps(&self, place: &str) -> Running {
            let builder = self.sandbox.builder().source("orders", self.source(place)).state(Arc::clone(&self.world));
            builder.register(book_with_key::handler()).fast_polls().start().await
        }

        fn publish(&self, event: &str, member: &str, sent_at: u8) {
            self.events.lock().unwrap().insert(event.to_owned());
            self.sandbox.publish(booking(event, member, sent_at));
        }

        /// Sends one message to a handler with this bug, and waits for its outcome.
        async fn send(&self, event: &str, member: &str, sent_at: u8, failure: Option<Failure>) {
            self.world.lock().unwrap().failure = failure;
            self.publish(event, member, sent_at);
            self.until_idle().await;
            self.world.lock().unwrap().failure = None;
        }

        async fn until_idle(&self) {
            self.sandbox.until_acked().await;
            let due = format!(
                "inbox_messages WHERE status = 'processing' OR status = 'pending' AND next_attempt_at < {}",
                Db::in_seconds(60)
            );
            self.sandbox.until_count(0, &due).await;
        }

        /// Runs each line as a command, confirms it, and returns the output.
        async fn run(&self, commands: &str) -> String {
            let mut output = String::new();
            for command in commands.lines().filter_map(|it| it.trim().strip_prefix("inbox ")) {
                output += &inbox(&url_of(&self.sandbox), &format!("{command} --yes"), 0).await;
            }
            output
        }

        /// Runs the query of step 1.
        async fn unfinished(&self) -> i64 {
            let mut unfinished = 0;
            for sql in self.for_each_consumer(blocks("The steps", "sql")[0]) {
                unfinished += self.sandbox.number(&sql).await;
            }
            unfinished
        }

        /// Takes steps 4 and 5.
        async fn deploy_and_replay(&self, source: impl Fn() -> SourceConfig) -> Running {
            let refused = self.inbox(source()).build().await.unwrap_err().to_string();
            assert!(refused.contains("Repairing a wrong id") && !refused.contains("to keep the ids"), "{refused}");
            self.run(&refused).await;
            let running = self.inbox(source()).start().await;
            self.run(&self.for_each_consumer(blocks("The steps", "sh")[0]).join("\n")).await;
            self.until_idle().await;
            running
        }

        /// Takes step 6, and asserts that each event had one effect, and made its call under one key of its own.
        async fn assert_repaired(&self, running: Running) {
            self.until_idle().await;
            running.stop().await;
            let list = self.run(&self.for_each_consumer(blocks("The steps", "sh")[1]).join("\n")).await;
            assert!(!list.contains("gym") && !list.contains("towels"), "{list}");
            assert_eq!(self.unfinished().await, 0);
            let mut ledger = self.sandbox.ledger().await;
            ledger.sort();
            let mut effects = self.events.lock().unwrap().clone();
            if self.has_towels {
                effects.extend(effects.clone().iter().map(|event| format!("towel {event}")));
            }
            assert_eq!(ledger, Vec::from_iter(effects));
            let keys = &self.world.lock().unwrap().keys;
            assert!(keys.keys().eq(&ledger) && keys.values().all(|it| it.len() == 1), "{keys:?}");
            assert_eq!(BTreeSet::from_iter(keys.values()).len(), ledger.len());
        }

        /// Returns the first paragraph of `show` that mentions `situation`.
        async fn case(&self, letter: i64, situation: &str) -> String {
            let shown = self.run(&format!("inbox dead-letters show {letter}")).await;
            let (_, cases) = shown.split_once("Which of these is true?").expect(&shown);
            let case = cases.split("\n\n").find(|it| it.contains(situation));
            case.expect(&shown).to_owned()
        }

        async fn complete_by_hand(&self, event: &str) {
            self.sandbox.run(&format!("INSERT INTO ledger (account, amount, msg_id) VALUES ('m-1', 1, '{event}')")).await;
        }

        async fn newest_letter(&self) -> i64 {
            self.sandbox.number("SELECT max(id) FROM inbox_dead_letters").await
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_steps_apply_each_event_once_for_two_consumers_despite_varying_retries_and_a_backlog() {
        // Each member has one event that is applied, and two that are dead-lettered under the same id.
        const MEMBERS: u8 = 3;
        const OLD: u8 = 3 * MEMBERS;
        const ALL: u8 = OLD + 2;
        for is_stored in [false, true] {
            let gym = Gym { has_towels: true, ..Gym::new(is_stored).await };
            let publish = |events: std::ops::Range<u8>, sent_at| {
                events.for_each(|it| gym.publish(&format!("e-{it}"), &format!("m-{}", it % MEMBERS), sent_at));
            };
            let running = gym.inbox(gym.source(WRONG)).start().await;
            // The first events finish before the others arrive, so that no message waits for the lease of a step.
            publish(0..MEMBERS, 1);
            gym.until_idle().await;
            publish(MEMBERS..OLD, 1);
            publish(0..OLD, 2);
            gym.until_idle().await;
            running.stop().await;
            assert_eq!(gym.unfinished().await, 0);
            assert_eq!(gym.sandbox.ledger_total().await, 2 * i64::from(MEMBERS));
            let case = gym.case(gym.newest_letter().await, "Different events").await;
            assert!(case.contains(GUIDE.lines().next().unwrap().trim_start_matches("# ")), "{case}");

            // These wait at the broker: retries of applied and of dead-lettered events, and new ones.
            publish(0..ALL, 3);
            gym.import().await;
            assert_eq!(gym.sandbox.texts(blocks("Calls that were made", "sql")[0]).await, [""; 0]);
            let running = gym.deploy_and_replay(|| gym.source(RIGHT).retries_vary(true)).await;
            publish(0..ALL, 4);
            gym.assert_repaired(running).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn originals_that_never_finished_run_last_under_their_old_ids() {
        use Failure::*;
        for is_stored in [false, true] {
            let gym = Gym::new(is_stored).await;
            let running = gym.inbox(gym.source(WRONG)).start().await;
            for failure in [RejectedBeforeTheCall, RejectedInTheCall, RejectedAfterTheCall, Parked] {
                let member = &format!("{failure:?}");
                gym.send(&format!("{member} 1"), member, 1, Some(failure)).await;
                for (event, sent_at) in [(1, 2), (2, 1), (2, 2)] {
                    gym.send(&format!("{member} {event}"), member, sent_at, None).await;
                }
            }
            running.stop().await;

            let (commands, scripts) = (blocks("Originals that never", "sh"), blocks("Originals that never", "sql"));
            assert_ne!(gym.unfinished().await, 0);
            gym.run(commands[0]).await;
            assert_eq!(gym.unfinished().await, 0);
            assert_eq!(gym.sandbox.texts(blocks("Calls that were made", "sql")[0]).await, [""; 0]);
            for sql in [blocks("The steps", "sql")[1], scripts[0], scripts[1]] {
                gym.sandbox.run(&adapted::<Db>(sql)).await;
            }
            let running = gym.deploy_and_replay(|| gym.source(RIGHT).retries_vary(true)).await;
            gym.run(commands[1]).await;
            for event in gym.events.lock().unwrap().iter() {
                gym.sandbox.publish(booking(event, event.split(' ').next().unwrap(), 3));
            }
            gym.until_idle().await;

            // A second pass through the chapter must not import a dead letter that has its right id.
            gym.send("late", "m-1", 1, Some(RejectedAfterTheCall)).await;
            gym.sandbox.run(&adapted::<Db>(scripts[0])).await;
            gym.run(commands[1]).await;
            gym.assert_repaired(running).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn twins_that_both_failed_run_once() {
        let gym = Gym::new(false).await;
        let running = gym.inbox(gym.source(WRONG)).start().await;
        for (event, member, reason) in [("e-1", "m-1", "rejected"), ("e-2", "m-2", "attempts_exhausted")] {
            for sent_at in [1, 2] {
                gym.send(event, member, sent_at, Some(Failure::RejectedBeforeTheCall)).await;
            }
            // If the two had run concurrently, neither would have been blocked.
            gym.sandbox.run(&format!("UPDATE inbox_dead_letters SET reason = '{reason}' WHERE message_id = '{member}'")).await;
        }
        running.stop().await;

        let commands = blocks("Originals that never", "sh");
        gym.sandbox.run(&adapted::<Db>(blocks("Originals that never", "sql")[0])).await;
        let running = gym.deploy_and_replay(|| gym.source(RIGHT).retries_vary(true)).await;
        let replay = format!("{} --yes", commands[1].trim_start_matches("inbox "));
        let refused = inbox(&url_of(&gym.sandbox), &replay, 1).await;
        assert!(refused.contains("(`rejected`)") && refused.contains("(`attempts_exhausted`)"), "{refused}");
        gym.run(commands[2]).await;
        gym.assert_repaired(running).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn retries_that_a_stop_returns_to_nats_end_under_their_old_ids() {
        let (gym, stream) = (Gym::new(false).await, TestStream::new(serde_json::json!({})).await);
        let source = |place| SourceConfig::new(stream.source()).id(place);
        let count = async |field: &str| stream.consumer().await[field].as_u64().unwrap();
        let at_broker = async || {
            let row = GUIDE.lines().find(|it| it.starts_with("| NATS")).unwrap();
            let mut total = 0;
            for field in row.rsplit(" | ").next().unwrap().split('`').skip(1).step_by(2) {
                total += count(field).await;
            }
            total
        };
        let publish = async |event: &str, member| {
            gym.events.lock().unwrap().insert(event.to_owned());
            stream.publish(booking(event, member, 1)).await;
        };
        // The stop below returns a message that waits in memory to NATS.
        let in_memory = RetryPolicy::default().max_delay_in_memory(Duration::from_mins(1));
        let running = gym.inbox(source(WRONG)).retry(in_memory).start().await;
        for event in ["e-1", "e-2"] {
            publish(event, "m-1").await;
            stream.until_all_acked().await;
        }
        gym.world.lock().unwrap().failure = Some(Failure::Delayed);
        publish("e-3", "m-2").await;
        // A failure during the shutdown would be parked.
        eventually("its failure", || async { running.monitor().total().failures > 0 }).await;
        assert!(gym.world.lock().unwrap().keys.contains_key("e-3"));
        running.stop().await;
        gym.world.lock().unwrap().failure = None;

        // Step 1. Only the broker's count shows the message that has made its call.
        assert_eq!((gym.unfinished().await, count("num_pending").await), (0, 0));
        while at_broker().await > 0 {
            let running = gym.inbox(source(WRONG)).start().await;
            stream.until_all_acked().await;
            running.stop().await;
        }
        gym.import().await;
        let running = gym.deploy_and_replay(|| source(RIGHT)).await;
        stream.until_all_acked().await;
        gym.assert_repaired(running).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_event_whose_call_was_made_under_the_wrong_id_is_completed_by_hand() {
        let gym = Gym::new(false).await;
        let running = gym.inbox(gym.source(WRONG)).start().await;
        gym.send("e-1", "m-1", 1, Some(Failure::RejectedAfterTheCall)).await;
        gym.run("inbox dead-letters discard 1 --forget").await;
        gym.send("e-1", "m-1", 2, None).await;
        let retry = gym.newest_letter().await;
        gym.send("e-2", "m-1", 1, None).await;
        running.stop().await;

        assert_eq!(gym.sandbox.texts(blocks("Calls that were made", "sql")[0]).await, ["m-1"]);
        gym.complete_by_hand("e-1").await;
        gym.run(&format!("inbox dead-letters discard {retry}")).await;
        gym.import().await;
        gym.publish("e-1", "m-1", 3);
        let source = || gym.source(RIGHT).retries_vary(true);
        gym.assert_repaired(gym.deploy_and_replay(source).await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_scope_keeps_the_claims_of_members_from_swallowing_events() {
        let gym = Gym::new(false).await;
        let running = gym.inbox(gym.source(WRONG)).start().await;
        // Events 5 and 4 leave claims with the ids of events 1 and 0. Events 3 and 2 meet no claim.
        for (event, sent_at) in (0..6).rev().flat_map(|it| [(it, 1), (it, 2)]) {
            gym.send(&event.to_string(), &(event % 2).to_string(), sent_at, None).await;
        }
        running.stop().await;

        assert!(GUIDE.contains(SCOPED) && GUIDE.contains(r#".id_scope("v2")"#));
        let import = blocks("The steps", "sql")[1].replacen("event_id", SCOPED, 1);
        gym.sandbox.run(&adapted::<Db>(&import)).await;
        let source = || gym.source(RIGHT).id_scope("v2").retries_vary(true);
        gym.assert_repaired(gym.deploy_and_replay(source).await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_case_for_a_retry_gives_one_effect_and_one_key_whatever_became_of_the_original() {
        use Failure::*;
        let outcomes = [None, Some(RejectedBeforeTheCall), Some(RejectedInTheCall), Some(RejectedAfterTheCall)];
        let forgotten = [(Some(RejectedAfterTheCall), true)];
        for (failure, is_forgotten) in outcomes.map(|it| (it, false)).into_iter().chain(forgotten) {
            let gym = Gym::new(false).await;
            let running = gym.inbox(gym.source(RIGHT)).start().await;
            gym.send("e-1", "m-1", 1, failure).await;
            if is_forgotten {
                // This is what remains of a webhook's request that got a 503. Its second call has no result.
                gym.run("inbox dead-letters discard 1 --forget").await;
                let begun = "INSERT INTO inbox_steps (consumer_name, message_id, step, leased_by, leased_until, written_at) \
                    SELECT consumer_name, message_id, 'ship', leased_by, leased_until, written_at FROM inbox_steps";
                gym.sandbox.run(begun).await;
            }
            gym.send("e-1", "m-1", 2, None).await;
            running.stop().await;

            let case = gym.case(gym.newest_letter().await, "same event").await;
            let source = gym.source(RIGHT).retries_vary(case.contains("retries_vary"));
            let running = gym.inbox(source).start().await;
            gym.run(&case).await;
            gym.assert_repaired(running).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_case_with_a_right_id_applies_a_correction_once() {
        for (has_called, is_discarded) in [(false, false), (false, true), (true, false), (true, true)] {
            let gym = Gym::new(false).await;
            let running = gym.inbox(gym.source(RIGHT)).start().await;
            match has_called {
                true => gym.send("e-1", "m-1", 1, Some(Failure::RejectedAfterTheCall)).await,
                false => gym.sandbox.deliver(Envelope::new(r#"{"event_id":"e-1"}"#)).await,
            }
            if is_discarded {
                gym.run("inbox dead-letters discard 1").await;
            }
            gym.send("e-1", "m-1", 2, None).await;

            let case = gym.case(gym.newest_letter().await, "The id is right").await;
            assert!(case.contains("this message corrects"), "{case}");
            if case.contains("so complete the event by hand") {
                gym.complete_by_hand("e-1").await;
            }
            gym.run(&case).await;
            gym.assert_repaired(running).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_event_with_a_reused_id_is_sent_again_whatever_became_of_the_first() {
        use Failure::*;
        for (failure, command) in [
            (None, ""),
            (Some(RejectedBeforeTheCall), ""),
            (Some(RejectedAfterTheCall), ""),
            (Some(Parked), "inbox waiting dead-letter --consumer gym"),
            (Some(RejectedBeforeTheCall), "inbox dead-letters discard 1"),
        ] {
            // Here, the member stands for an id that is normally unique.
            let gym = Gym::new(false).await;
            let running = gym.inbox(gym.source(WRONG)).start().await;
            gym.send("e-1", "m-1", 1, failure).await;
            gym.run(command).await;
            if command.contains("discard") {
                gym.events.lock().unwrap().clear();
            }
            gym.send("e-2", "m-1", 1, None).await;

            let case = gym.case(gym.newest_letter().await, "reused it").await;
            assert!(case.contains("Have it sent again under its own id"), "{case}");
            assert!(case.contains("another consumer has applied it"), "{case}");
            gym.send("e-2", "m-2", 1, None).await;
            gym.run(&case).await;
            gym.run("inbox dead-letters replay --all --consumer gym").await;
            gym.assert_repaired(running).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_overtaken_event_that_has_made_a_call_without_a_step_is_completed_by_hand() {
        let gym = Gym::new(false).await;
        let running = gym.start_without_steps(WRONG).await;
        gym.send("e-1", "m-1", 1, Some(Failure::Parked)).await;
        gym.send("e-2", "m-1", 1, None).await;
        gym.run("inbox waiting retry --all --consumer gym").await;
        gym.until_idle().await;

        let case = gym.case(gym.newest_letter().await, "reused it").await;
        match case.contains("by hand if it has made an external call") {
            true => gym.complete_by_hand("e-1").await,
            false => gym.send("e-1", "m-2", 1, None).await,
        }
        running.stop().await;
        assert_eq!(gym.sandbox.ledger().await, ["e-2", "e-1"]);
        assert_eq!(gym.world.lock().unwrap().keys["e-1"].len(), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_letter_whose_copy_waits_is_replayed_once_that_is_due() {
        let gym = Gym::new(false).await;
        let running = gym.start_without_steps(RIGHT).await;
        gym.send("e-1", "m-1", 1, Some(Failure::Parked)).await;
        gym.send("e-1", "m-1", 1, Some(Failure::RejectedAfterTheCall)).await;
        for command in ["inbox dead-letters show 1", "inbox dead-letters replay 1"] {
            let output = gym.run(command).await;
            assert!(output.contains("replay it once that copy is due"), "{output}");
        }
        gym.run("inbox waiting retry --all --consumer gym").await;
        gym.until_idle().await;
        assert_eq!(gym.sandbox.ledger_total().await, 0);
        gym.run("inbox dead-letters replay 1").await;
        gym.assert_repaired(running).await;
    }
);
