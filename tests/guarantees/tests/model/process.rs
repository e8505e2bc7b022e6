//! An inbox on its own thread, whose handler follows a script. Dropping its runtime is a crash.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use inbox_guarantees::{OrderPlaced, TestDatabase};
use inbox_runtime::handler::{
    CallError, Handler, HandlerFuture, HandlerSpec, Hooks, Incoming, Requirements,
};
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, InboxBuilder, Monitor, Tx};
use tokio::sync::{Notify, oneshot};

use crate::operation::Behavior;

const DELAY: Duration = Duration::from_hours(1);

#[derive(Default)]
pub(crate) struct Script {
    /// One for each message.
    pub(crate) behaviors: Vec<Behavior>,
    /// The point at which the message with this id crashes the process, once.
    pub(crate) crash: Option<(FailPoint, String)>,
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
                .take_if(|it| (it.0, &*it.1) == (point, id));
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

/// Writes to the ledger, and then succeeds or fails. The payload is the message's number.
pub(crate) struct Scripted<Db>(HandlerSpec, Arc<Mutex<Script>>, PhantomData<fn() -> Db>);

impl<Db: TestDatabase> Scripted<Db> {
    pub(crate) fn new(spec: HandlerSpec, script: &Arc<Mutex<Script>>) -> Self {
        Self(spec, Arc::clone(script), PhantomData)
    }

    async fn handle(&self, message: &Incoming<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        let number: usize = serde_json::from_slice(&message.envelope().payload)?;
        let order = OrderPlaced {
            account: self.0.consumer.to_owned(),
            amount: 1,
        };
        Db::bill(tx, &order, message.id().stored()).await?;
        match self.1.lock().unwrap().behaviors[number] {
            Behavior::Succeed | Behavior::Crash(_) => Ok(()),
            Behavior::Fail => Err(HandlerError::retry_after(DELAY, "failed")),
            Behavior::Postpone => Err(HandlerError::postpone(DELAY, "too early")),
            Behavior::Reject => Err(HandlerError::reject("rejected")),
        }
    }
}

impl<Db: TestDatabase> Handler for Scripted<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.0
    }

    fn requirements(&self, _: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, batch: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Box::pin(async {
            self.handle(&batch[0], tx)
                .await
                .map(|()| None)
                .map_err(CallError::Handler)
        })
    }
}
