//! Cases in which a connection, a process or the broker fails under a running inbox.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use futures_util::future::join_all;
use inbox_runtime::BoxError;
use inbox_runtime::testing::{FailPoint, TimeLimit};

use crate::ensure::{Checked, ensure, ensure_eq};
use crate::fixture::Fixture;
use crate::handlers::{Running, inbox, orders};
use crate::impaired::{HidesWindow, LosesAck};
use crate::ledger;
use crate::process::{Process, new_runtime};
use crate::rig::{Rig, Setup};

pub(crate) async fn lost_ack<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = ["m-1", "m-2", "m-3"];
    app.publish(ids).await?;
    let (source, record) = app.recorded();
    let lossy = LosesAck {
        source,
        message: "m-1",
        lost: Arc::default(),
    };
    let is_lost = Arc::clone(&lossy.lost);
    let running = Running::start(inbox(&app.ledger.pool, lossy, &app.probe)).await?;
    let again = async || Ok(record.acks().iter().any(|(id, _)| id == "m-1"));
    app.queue
        .eventually("a successful ack of `m-1`", again)
        .await?;
    app.until_each_acked(&record, &ids).await?;
    app.stop(running).await?;
    ensure!(is_lost.happened.load(Ordering::SeqCst), "no ack was lost");
    ensure_eq!(app.probe.entered("m-1"), 1, "runs of the handler");
    ensure!(
        record.deliveries("m-1") >= 2,
        "the ack of `m-1` was lost, but the message was not redelivered"
    );
    app.ensure_billed_once(ids).await
}

/// Returns the number of rows that a message should have after a crash at this fail point.
fn rows_after(point: FailPoint) -> i64 {
    i64::from(matches!(
        point,
        FailPoint::AfterCommit | FailPoint::BeforeAck
    ))
}

/// Checks all fail points concurrently, each on its own queue, because most of the time is spent waiting.
async fn at_each_fail_point<F: Future<Output = Checked>>(
    check: impl Fn(FailPoint) -> F,
) -> Checked {
    let results = join_all(FailPoint::INLINE.map(check)).await;
    for (point, result) in FailPoint::INLINE.into_iter().zip(results) {
        result.map_err(|error| format!("{point:?}: {error}"))?;
    }
    Ok(())
}

pub(crate) async fn sudden_end<R: Rig>() -> Checked {
    at_each_fail_point(end_at::<R>).await
}

/// Drops an inbox's tasks, connections and assignment when it reaches the fail point.
async fn end_at<R: Rig>(point: FailPoint) -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = ["m-1", "m-2", "m-3"];
    app.publish(ids).await?;
    let runtime = new_runtime()?;
    let (reached, reaching) = tokio::sync::oneshot::channel::<()>();
    let reached = Mutex::new(Some(reached));
    let (gone, end) = mpsc::channel::<()>();
    let end = Mutex::new(end);
    let hook = move |at: FailPoint, id: &str| {
        if at != point || id != "m-1" {
            return;
        }
        let sender = reached
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(sender) = sender {
            let _ = sender.send(());
        }
        // Blocks until the runtime is shut down, so that nothing more can happen.
        let _ = end.lock().unwrap_or_else(PoisonError::into_inner).recv();
        std::panic::resume_unwind(Box::new("the end of the process"));
    };
    let source = app.queue.rig.source();
    let file = app.ledger.file().to_owned();
    let probe = app.probe.clone();
    let running = runtime.spawn(async move {
        let pool = ledger::open(&file).await?;
        let inbox = inbox(&pool, source, &probe)
            .on_fail_point(hook)
            .build()
            .await?;
        inbox.run_until(std::future::pending()).await;
        Ok::<_, BoxError>(())
    });
    let deadline = TimeLimit::new(app.queue.timeout());
    let waiting = deadline.wait_for(reaching).await;
    let is_running = !running.is_finished();
    runtime.shutdown_background();
    drop(gone);
    ensure!(
        waiting.is_some_and(|reached| reached.is_ok()) && is_running,
        "the inbox did not reach this fail point"
    );
    ensure_eq!(
        app.ledger.rows_of("m-1").await?,
        rows_after(point),
        "rows after the crash"
    );
    app.finish(&ids).await
}

pub(crate) async fn killed<R: Rig>(entry: &str) -> Checked {
    at_each_fail_point(|point| killed_at::<R>(entry, point)).await
}

async fn killed_at<R: Rig>(entry: &str, point: FailPoint) -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = ["m-1", "m-2", "m-3"];
    app.publish(ids).await?;
    let process = Process::start(
        entry,
        &app.queue.rig.address(),
        app.ledger.file(),
        Some(point),
    )?;
    let mut process = process.until_reached(app.queue.timeout()).await?;
    process.kill()?;
    ensure_eq!(
        app.ledger.rows_of("m-1").await?,
        rows_after(point),
        "rows after the kill"
    );
    app.finish(&ids).await
}

/// Publishes until each process has billed something: all must take part, but the broker need not be fair.
pub(crate) async fn processes_share<R: Rig>(entry: &str, processes: usize) -> Checked {
    const WAVE: usize = 100;
    let app = Fixture::<R>::new(Setup::SharedLoad).await?;
    let start = || {
        let address = app.queue.rig.address();
        Process::start(entry, &address, app.ledger.file(), None)
    };
    let mut ids: Vec<String> = Vec::new();
    let mut running = Vec::new();
    for _ in 0..processes {
        running.push(start()?);
    }
    publish_until_each_bills(&app, &mut ids, &running, WAVE).await?;

    let before = ids.len();
    publish_wave(&app, &mut ids, WAVE).await?;
    app.until_billed(before + WAVE / 4).await?;
    running.remove(0).kill()?;
    running.push(start()?);
    publish_until_each_bills(&app, &mut ids, &running, WAVE).await?;
    drop(running);
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    app.finish(&ids).await
}

async fn publish_wave<R: Rig>(app: &Fixture<R>, ids: &mut Vec<String>, messages: usize) -> Checked {
    let wave: Vec<String> = (ids.len()..ids.len() + messages)
        .map(|n| format!("m-{n}"))
        .collect();
    app.publish(&wave).await?;
    ids.extend(wave);
    Ok(())
}

async fn publish_until_each_bills<R: Rig>(
    app: &Fixture<R>,
    ids: &mut Vec<String>,
    running: &[Process],
    wave: usize,
) -> Checked {
    let mut deadline = TimeLimit::new(app.queue.timeout());
    loop {
        publish_wave(app, ids, wave).await?;
        app.until_billed(ids.len()).await?;
        let took_part = app.ledger.processes().await?;
        let idle = running
            .iter()
            .filter(|process| !took_part.contains(&process.id()));
        let idle = idle.count();
        if idle == 0 {
            return Ok(());
        }
        ensure!(
            deadline.has_time_left(),
            "of {} processes, {idle} billed nothing, although {} messages were billed",
            running.len(),
            ids.len()
        );
    }
}

pub(crate) async fn beyond_the_window<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::ShortWindow).await?;
    let ids = ["slow-1", "m-2"];
    app.publish(ids).await?;
    let (source, record) = app.recorded();
    let running = inbox(&app.ledger.pool, HidesWindow(source), &app.probe);
    // Leave room for the redelivery in addition to the messages in flight.
    let running = Running::start(running.prefetch(4)).await?;
    app.until_entered("slow-1").await?;
    let again = async || Ok(record.deliveries("slow-1") >= 2);
    app.queue
        .eventually("a redelivery after the settle window", again)
        .await?;
    app.probe.pass(2);
    app.until_billed(2).await?;
    app.until_each_acked(&record, &ids).await?;
    app.stop(running).await?;
    // A late ack may have returned `Ok` although the next delivery was already on its way.
    app.finish(&ids).await?;
    ensure_eq!(app.probe.entered("slow-1"), 1, "runs of the handler");
    Ok(())
}

pub(crate) async fn cut<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = ["slow-1", "m-2", "m-3"];
    app.publish(ids).await?;
    let (source, record) = app.recorded();
    // Leave room for a redelivery of each message, in any order.
    let running = inbox(&app.ledger.pool, source, &app.probe).prefetch(2 * ids.len());
    let running = Running::start(running).await?;
    app.until_entered("slow-1").await?;
    app.queue.rig.cut().await?;
    // An assignment may outlive its connections.
    let again = async || Ok(record.opened().1 >= 2 || record.deliveries("slow-1") >= 2);
    app.queue
        .eventually("the source to reopen, or a redelivery", again)
        .await?;
    app.probe.pass(2);
    app.until_billed(3).await?;
    app.until_each_acked(&record, &ids).await?;
    app.stop(running).await?;
    ensure_eq!(app.probe.entered("slow-1"), 1, "runs of the handler");
    app.ensure_billed_once(ids).await
}

pub(crate) async fn broker_ends<R: Rig>(is_graceful: bool) -> Checked {
    let app = Fixture::<R>::new(Setup::OwnBroker).await?;
    let rig = &app.queue.rig;
    rig.publish(&orders(["m-1"])).await?;
    let (running, record) = app.run().await?;
    app.until_acked(&record, 1).await?;
    rig.publish(&orders(["slow-2", "m-3", "m-4"])).await?;
    app.until_entered("slow-2").await?;
    if is_graceful {
        rig.stop().await?;
    } else {
        rig.crash().await?;
    }
    // Handlers keep running without the broker.
    app.probe.pass(1);
    app.until_billed(2).await?;
    rig.start().await?;
    rig.publish(&orders(["m-5"])).await?;
    let ids = ["m-1", "slow-2", "m-3", "m-4", "m-5"];
    app.until_billed(ids.len()).await?;
    app.until_each_acked(&record, &ids).await?;
    app.stop(running).await?;
    ensure_eq!(app.probe.entered("slow-2"), 1, "runs of the handler");
    app.ensure_billed_once(ids).await
}
