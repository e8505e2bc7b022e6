//! An inbox on its own thread, whose handlers follow a script. Dropping its runtime is a crash.

use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use inbox_guarantees::{OrderPlaced, TestDatabase};
use inbox_runtime::__internal::{CallError, Handler, HandlerFuture, HandlerSpec, Hooks};
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::monitor::Monitor;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, Tx};
use tokio::sync::{Notify, oneshot};

use crate::operation::Behavior;
use crate::version::{MAILER, notice_type};

const DELAY: Duration = Duration::from_hours(1);

/// A message's consumer and number.
type Payload = (String, usize);

#[derive(Default)]
pub(crate) struct Script {
    /// One for each message.
    pub(crate) behaviors: Vec<Behavior>,
    /// The point at which the message with this id, or else any message, crashes the process once.
    pub(crate) crash: Option<(FailPoint, Option<String>)>,
}

pub(crate) struct Process {
    pub(crate) monitor: Monitor,
    kill: Arc<Notify>,
    thread: Option<JoinHandle<()>>,
}

impl Process {
    pub(crate) async fn start<Db: TestDatabase>(
        builder: InboxBuilder<Db>,
        script: Arc<Mutex<Script>>,
    ) -> Self {
        let kill = Arc::new(Notify::new());
        let (crash, killed) = (Arc::clone(&kill), Arc::clone(&kill));
        let builder = builder.on_fail_point(move |point, id| {
            let reached = script
                .lock()
                .unwrap()
                .crash
                .take_if(|it| it.0 == point && it.1.as_ref().is_none_or(|it| it == id));
            if reached.is_some() {
                crash.notify_one();
                std::panic::resume_unwind(Box::new("a crash"));
            }
        });
        let (built, monitor) = oneshot::channel();
        let running = Box::pin(async move {
            let inbox = builder.build().await.unwrap();
            built.send(inbox.monitor()).unwrap();
            tokio::select! {
                biased;
                () = killed.notified() => {}
                _ = inbox.run_until(std::future::pending()) => {}
            }
        });
        let thread = thread::spawn(|| {
            // With this interval, no other task runs between a crash and the end of the runtime.
            let runtime = tokio::runtime::Builder::new_current_thread()
                .event_interval(1)
                .enable_all()
                .build();
            runtime.unwrap().block_on(running);
        });
        Self {
            monitor: monitor.await.expect("the inbox did not start"),
            kill,
            thread: Some(thread),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill.notify_one();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Records its run, and then succeeds or fails.
pub(crate) struct Scripted<Db: TestDatabase> {
    spec: HandlerSpec,
    script: Arc<Mutex<Script>>,
    hooks: Hooks<Db>,
}

impl<Db: TestDatabase> Scripted<Db> {
    pub(crate) fn new(spec: HandlerSpec, script: &Arc<Mutex<Script>>, has_hook: bool) -> Self {
        let (script, mut hooks) = (Arc::clone(script), Hooks::default());
        if has_hook {
            hooks.dead_letter = Some(Arc::new(compensate::<Db>));
        }
        Self {
            spec,
            script,
            hooks,
        }
    }

    async fn handle(&self, message: &Incoming<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        let (consumer, number): Payload = serde_json::from_slice(&message.envelope().payload)?;
        if self.spec.consumer == MAILER {
            return book(tx, &consumer, &format!("{number} notified")).await;
        }
        record(tx, self.spec.consumer, number, self.spec.name).await?;
        match self.script.lock().unwrap().behaviors[number] {
            Behavior::Succeed | Behavior::Crash(_) | Behavior::UnknownType => Ok(()),
            Behavior::TransformFails | Behavior::TransformRejects => {
                Err(HandlerError::reject("the transform was skipped"))
            }
            Behavior::Fail => Err(HandlerError::retry_after(DELAY, "failed")),
            Behavior::Postpone => Err(HandlerError::postpone(DELAY, "not approved")),
            Behavior::TooEarly => Err(HandlerError::too_early(DELAY, "too early")),
            Behavior::Reject => Err(HandlerError::reject("rejected")),
        }
    }
}

impl<Db: TestDatabase> Handler for Scripted<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.spec
    }

    fn requirements(&self, _: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Db> {
        self.hooks.clone()
    }

    fn call<'a>(&'a self, batch: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Box::pin(async { self.handle(&batch[0], tx).await.map_err(CallError::Handler) })
    }
}

/// Moves a message's type from a header to its usual place, unless the script says otherwise.
pub(crate) fn transform(
    script: &Mutex<Script>,
    message: Envelope,
) -> Result<Envelope, HandlerError> {
    let (_, number): Payload = serde_json::from_slice(&message.payload)?;
    let type_name = match script.lock().unwrap().behaviors[number] {
        Behavior::TransformFails => return Err(HandlerError::postpone(DELAY, "unavailable")),
        Behavior::TransformRejects => return Err(HandlerError::reject("malformed")),
        Behavior::UnknownType => "unknown".to_owned(),
        _ => message.headers.get_str("kind").unwrap().to_owned(),
    };
    Ok(message.message_type(type_name))
}

async fn compensate<Db: TestDatabase>(
    failed: FailedMessage<'_>,
    tx: &mut Tx<Db>,
) -> Result<(), HandlerError> {
    let (consumer, number): Payload = failed.decode()?;
    record(tx, &consumer, number, "hook").await
}

/// Writes the function's name to the ledger, and publishes a message for the broker and a local one.
async fn record<Db: TestDatabase>(
    tx: &mut Tx<Db>,
    consumer: &str,
    number: usize,
    function: &str,
) -> Result<(), HandlerError> {
    book(tx, consumer, &format!("{number} ran {function}")).await?;
    tx.publish(destination(consumer, number), function).await?;
    let notice = tx.publish(MAILER, &(consumer, number)).local();
    notice.message_type(notice_type(number)).await?;
    Ok(())
}

async fn book<Db: TestDatabase>(
    tx: &mut Tx<Db>,
    consumer: &str,
    entry: &str,
) -> Result<(), HandlerError> {
    let order = OrderPlaced {
        account: consumer.to_owned(),
        amount: 1,
    };
    Ok(Db::bill(tx, &order, entry).await?)
}

/// Returns the queue for the messages that one message causes.
pub(crate) fn destination(consumer: &str, number: usize) -> String {
    format!("{consumer} {number}")
}
