//! Cases with a whole inbox on a healthy broker: retries, dead letters, backpressure, shutdown, load.

use std::time::Duration;

use inbox_runtime::Envelope;
use inbox_runtime::adapter::Peer;
use inbox_runtime::admin::Admin;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::Tables;
use inbox_runtime::testing::FailPoint;

use crate::ensure::{Checked, ensure, ensure_eq};
use crate::fixture::Fixture;
use crate::handlers::{
    BillBatch, Running, inbox, numbered, order, orders, with_notifications, without_handlers,
};
use crate::queue::QUIET;
use crate::recorded::Event;
use crate::rig::{Rig, Setup};

pub(crate) async fn ack_after_commit<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = numbered("m", 10);
    app.publish(&ids).await?;
    let (running, record) = app.run().await?;
    app.until_acked(&record, ids.len()).await?;
    app.stop(running).await?;
    let events = record.events();
    for id in &ids {
        let committed = events.iter().position(
            |event| matches!(event, Event::Reached { point: FailPoint::AfterCommit, id: of } if of == id),
        );
        let asked = events
            .iter()
            .position(|event| matches!(event, Event::Settling(of) if of.contains(id)));
        ensure!(
            committed.is_some() && committed < asked,
            "`{id}` must commit before its ack, but the commit is event {committed:?} and the ack is event {asked:?}"
        );
        let settles = events
            .iter()
            .filter(|event| matches!(event, Event::Settled { id: of, .. } if of == id));
        ensure_eq!(settles.count(), 1, "settles of `{id}`");
    }
    app.ensure_billed_once(ids).await
}

pub(crate) async fn retried<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let mut ids = numbered("m", 20);
    ids.insert(0, "later-1".to_owned());
    ids.insert(5, "later-2".to_owned());
    app.publish(&ids).await?;
    let (running, record) = app.run().await?;
    app.until_billed(ids.len()).await?;
    app.until_each_acked(&record, &ids).await?;
    app.stop(running).await?;
    for id in ["later-1", "later-2"] {
        ensure_eq!(app.probe.entered(id), 2, "runs of `{id}`");
    }
    if app.queue.capabilities().peer == Peer::Broker {
        ensure_eq!(record.nacks(), 0, "nacks of messages that wait for a retry");
    }
    app.ensure_billed_once(ids).await
}

pub(crate) async fn poison<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let good = numbered("m", 20);
    let mut messages = orders(&good);
    messages.insert(0, order("poison-1"));
    messages.insert(9, order("poison-2"));
    let undecodable = Envelope::new(&b"\xff\xfe no JSON"[..]);
    messages.insert(14, undecodable.id("broken-1").message_type("OrderPlaced"));
    app.queue.rig.publish(&messages).await?;
    let (running, record) = app.run().await?;
    let all =
        async || Ok(record.acks().len() >= messages.len() && record.deliveries("poison-2") > 0);
    app.queue
        .eventually("acks of both good and poison messages", all)
        .await?;
    let kept = async || Ok(app.ledger.dead_letters().await?.len() >= 3);
    app.queue.eventually("the dead letters", kept).await?;
    app.stop(running).await?;
    ensure_eq!(
        app.ledger.dead_letters().await?,
        ["attempts_exhausted", "attempts_exhausted", "undecodable"],
        "dead letters"
    );
    app.ensure_billed_once(good).await
}

pub(crate) async fn back_pressure<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = numbered("slow", 12);
    app.publish(&ids).await?;
    let (source, record) = app.recorded();
    let running = inbox(&app.ledger.pool, source, &app.probe).prefetch(4);
    let running = Running::start(running).await?;
    let taken = || ids.iter().map(|id| record.deliveries(id)).sum::<usize>();
    let full = async || Ok(taken() >= 4);
    app.queue.eventually("four deliveries", full).await?;
    tokio::time::sleep(QUIET).await;
    ensure_eq!(taken(), 4, "deliveries while none is settled");
    app.probe.pass(ids.len());
    app.until_acked(&record, ids.len()).await?;
    app.stop(running).await?;
    ensure!(
        record.max_outstanding() <= 4,
        "{} deliveries were unsettled at a time",
        record.max_outstanding()
    );
    app.ensure_billed_once(ids).await
}

pub(crate) async fn shut_down<R: Rig>(is_graceful: bool) -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = numbered("slow", 8);
    app.publish(&ids).await?;
    let (source, record) = app.recorded();
    let grace = if is_graceful {
        R::TIMEOUT
    } else {
        Duration::ZERO
    };
    let running = inbox(&app.ledger.pool, source, &app.probe);
    let running = Running::start(running.prefetch(8).shutdown_timeout(grace)).await?;
    // One message has finished, one is in flight, and the others are waiting.
    app.probe.pass(1);
    app.until_acked(&record, 1).await?;
    let in_flight = async || {
        let entered = ids.iter().filter(|id| app.probe.entered(id) > 0);
        Ok(entered.count() >= 2)
    };
    app.queue
        .eventually("the handler to start on a second message", in_flight)
        .await?;
    let monitor = running.monitor.clone();
    let stopping = tokio::spawn(running.stop(app.queue.timeout()));
    if is_graceful {
        app.queue
            .eventually("the shutdown to begin", async || {
                Ok(monitor.health().is_stopping)
            })
            .await?;
        app.probe.pass(1);
    }
    let stopped = stopping.await??;
    let done = if is_graceful { 2 } else { 1 };
    ensure_eq!(stopped.aborted, 2 - done, "aborted handlers");
    ensure_eq!(
        app.ledger.rows().await?,
        i64::try_from(done)?,
        "rows at the end of the first inbox"
    );
    // A sender's other messages are parked.
    let acked = match app.queue.capabilities().peer {
        Peer::Broker => done,
        _ => done + usize::try_from(app.ledger.unfinished().await?)?,
    };
    ensure_eq!(record.acks().len(), acked, "acks of the first inbox");
    app.probe.pass(ids.len());
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    app.finish(&ids).await
}

pub(crate) async fn fan_out<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = ["m-1", "torn-2", "m-3", "later-4"];
    app.publish(ids).await?;
    let (source, record) = app.recorded();
    let running = inbox(&app.ledger.pool, source, &app.probe);
    let running = Running::start(with_notifications(running)).await?;
    app.until_billed(2 * ids.len()).await?;
    app.until_each_acked(&record, &ids).await?;
    app.stop(running).await?;
    for id in ids {
        let acks = record.acks();
        let acks = acks.iter().filter(|(acked, _)| acked == id).count();
        ensure_eq!(acks, 1, "acks of `{id}` for both consumers");
    }
    app.ensure_billed_once(ids).await?;
    app.ledger.ensure_billed_by("notifications", ids).await
}

pub(crate) async fn odd_ids<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let long = "x".repeat(255);
    let odd = [
        "m-1",
        "M-1",
        "m-1.",
        "m 1",
        "grüße-☃",
        "a'b\"c\\d",
        "%00",
        "--",
        "0",
        "{\"id\":1}",
        &long,
    ];
    let mut messages = orders(odd);
    let anonymous = |amount: u32| {
        Envelope::new(format!(r#"{{"account":"acc-1","amount":{amount}}}"#))
            .message_type("OrderPlaced")
    };
    messages.insert(3, anonymous(7));
    messages.push(anonymous(8).id(""));
    messages.push(anonymous(9).id("   "));
    app.queue.rig.publish(&messages).await?;
    let (running, record) = app.run().await?;
    let kept = async || Ok(app.ledger.dead_letters().await?.len() >= 3);
    app.queue
        .eventually("dead letters for the messages without an id", kept)
        .await?;
    app.until_billed(odd.len()).await?;
    app.until_acked(&record, messages.len()).await?;
    app.stop(running).await?;
    ensure_eq!(
        app.ledger.dead_letters().await?,
        ["invalid_id", "invalid_id", "invalid_id"],
        "dead letters"
    );
    app.ensure_billed_once(odd).await
}

pub(crate) async fn paused<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = numbered("m", 10);
    let (before, during) = ids.split_at(5);
    let (running, record) = app.run().await?;
    let admin = Admin::open(app.ledger.pool.clone(), &Tables::default())
        .await?
        .as_operator("conformance");
    app.publish(before).await?;
    app.until_each_acked(&record, before).await?;
    admin.pause("billing").await?;
    let stopped = async || {
        Ok(record
            .events()
            .iter()
            .any(|it| matches!(it, Event::Stopped)))
    };
    if app.queue.capabilities().peer == Peer::Broker {
        app.queue.eventually("the source to stop", stopped).await?;
    } else {
        let is_paused = async || {
            Ok(running
                .monitor
                .health()
                .alerts
                .iter()
                .any(|it| it.kind == AlertKind::Paused))
        };
        app.queue.eventually("the pause", is_paused).await?;
    }
    app.publish(during).await?;
    tokio::time::sleep(QUIET).await;
    ensure_eq!(app.ledger.rows().await?, 5, "rows during the pause");
    admin.resume("billing").await?;
    app.until_each_acked(&record, &ids).await?;
    app.until_billed(ids.len()).await?;
    app.stop(running).await?;
    app.ensure_billed_once(ids).await
}

pub(crate) async fn two_inboxes<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Shared).await?;
    let ids = numbered("m", 200);
    let (one, first) = app.run().await?;
    let (other, second) = app.run().await?;
    app.publish(&ids).await?;
    // The producer sends duplicates.
    app.publish(ids[50..150].to_vec()).await?;
    app.until_billed(ids.len()).await?;
    let all = async || Ok(first.acks().len() + second.acks().len() >= ids.len() + 100);
    app.queue.eventually("all acks", all).await?;
    app.stop(one).await?;
    app.stop(other).await?;
    app.end_load(&ids).await
}

pub(crate) async fn backlog<R: Rig>() -> Checked {
    const ALL: usize = 2_000;
    const DUPLICATES: usize = 600;
    let app = Fixture::<R>::new(Setup::Backlog).await?;
    let ids = numbered("m", ALL - DUPLICATES);
    let mut messages = orders(&ids);
    let mut random = fastrand::Rng::with_seed(30);
    for _ in 0..DUPLICATES {
        let copy = messages[random.usize(..messages.len())].clone();
        let place = random.usize(..=messages.len());
        messages.insert(place, copy);
    }
    app.queue.rig.publish(&messages).await?;
    let (source, record) = app.recorded();
    let inbox = without_handlers(&app.ledger.pool, source).register(BillBatch);
    let running = Running::start(inbox.prefetch(128)).await?;
    let mut acks = 0;
    // Only progress is required, not speed.
    while acks < ALL {
        let before = acks;
        let more = async || Ok(record.acks().len() > before);
        let what = format!("another ack after {before} of {ALL}");
        app.queue.eventually(&what, more).await?;
        // Counting copies all acks, so do it rarely.
        tokio::time::sleep(Duration::from_millis(250)).await;
        acks = record.acks().len();
    }
    app.stop(running).await?;
    app.end_load(&ids).await
}
