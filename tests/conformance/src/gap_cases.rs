//! Cases in which the broker deletes messages that the consumer has not finished.

use inbox_runtime::BoxError;
use inbox_runtime::adapter::Disposition;
use inbox_runtime::admin::{Admin, Operator};
use inbox_runtime::monitor::{Alert, AlertKind};
use inbox_runtime::schema::Tables;
use sqlx::Sqlite;

use crate::ensure::{Checked, ensure_eq};
use crate::fixture::Fixture;
use crate::handlers::{Running, numbered, orders};
use crate::queue::QUIET;
use crate::recorded::{Event, Record};
use crate::rig::{Rig, Setup};

/// An application that has processed `m-1`, and its operator.
struct Watched<R> {
    app: Fixture<R>,
    admin: Admin<Sqlite, Operator>,
}

impl<R: Rig> Watched<R> {
    async fn start() -> Result<(Self, Running, Record), BoxError> {
        let app = Fixture::<R>::new(Setup::Shared).await?;
        app.publish(["m-1"]).await?;
        let (running, record) = app.run().await?;
        app.until_each_acked(&record, &["m-1"]).await?;
        let admin = Admin::open(app.ledger.pool.clone(), &Tables::default())
            .await?
            .as_operator("conformance");
        Ok((Self { app, admin }, running, record))
    }

    async fn alerts(&self) -> Result<Vec<Alert>, BoxError> {
        let mut alerts = self.admin.status().await?.alerts;
        alerts.retain(|alert| alert.kind == AlertKind::MessagesMissed);
        Ok(alerts)
    }

    async fn until_raised(&self) -> Checked {
        let raised = async || Ok(!self.alerts().await?.is_empty());
        self.app.queue.eventually("the alert", raised).await
    }

    async fn clear_the_only_alert(&self) -> Checked {
        let alerts = self.alerts().await?;
        ensure_eq!(alerts.len(), 1, "alerts");
        let source = alerts[0].subject.source.as_deref().unwrap_or_default();
        self.admin.clear_missed(source).await?;
        Ok(())
    }
}

pub(crate) async fn stopped<R: Rig>() -> Checked {
    let (watched, running, _) = Watched::<R>::start().await?;
    let app = &watched.app;
    app.stop(running).await?;
    for n in [2, 3] {
        ensure_eq!(watched.alerts().await?.len(), 0, "alerts before the loss");
        app.publish([format!("lost-{n}"), format!("m-{n}")]).await?;
        app.queue.rig.trim().await?;
        let (running, _) = app.run().await?;
        app.until_billed(n).await?;
        watched.until_raised().await?;
        app.stop(running).await?;
        watched.clear_the_only_alert().await?;
    }
    app.ensure_billed_once(["m-1", "m-2", "m-3"]).await
}

pub(crate) async fn idle<R: Rig>() -> Checked {
    const BURST: usize = 100;
    let (watched, running, record) = Watched::<R>::start().await?;
    let app = &watched.app;
    tokio::time::sleep(QUIET).await;
    let ids = numbered("burst", BURST);
    app.queue.rig.publish_and_trim(&orders(&ids)).await?;
    app.until_each_acked(&record, &ids[BURST - 1..]).await?;
    // A consumer may be quick enough to read them all.
    let is_known = async || {
        let is_complete = usize::try_from(app.ledger.rows().await?)? > BURST;
        Ok(is_complete || !watched.alerts().await?.is_empty())
    };
    app.queue
        .eventually("all messages, or the alert", is_known)
        .await?;
    app.stop(running).await.map(drop)
}

pub(crate) async fn paused<R: Rig>() -> Checked {
    let (watched, running, record) = Watched::<R>::start().await?;
    let (app, admin) = (&watched.app, &watched.admin);
    admin.pause("billing").await?;
    let stopped = async || {
        Ok(record
            .events()
            .iter()
            .any(|it| matches!(it, Event::Stopped)))
    };
    app.queue.eventually("the source to stop", stopped).await?;
    tokio::time::sleep(QUIET).await;
    app.publish(["lost", "m-2"]).await?;
    app.queue.rig.trim().await?;
    watched.until_raised().await?;
    watched.clear_the_only_alert().await?;
    admin.resume("billing").await?;
    app.until_each_acked(&record, &["m-2"]).await?;
    app.stop(running).await?;
    ensure_eq!(watched.alerts().await?.len(), 0, "alerts after the pause");
    app.ensure_billed_once(["m-1", "m-2"]).await
}

pub(crate) async fn pending<R: Rig>() -> Checked {
    let (watched, running, _) = Watched::<R>::start().await?;
    let app = &watched.app;
    app.stop(running).await?;
    app.publish(["lost"]).await?;
    let mut opened = app.queue.open_source(&app.queue.rig.source(), 1).await?;
    let unsettled = opened.take(1).await?;
    opened.stop().await?;
    opened
        .settle_all(unsettled, Disposition::Nack { delay: None })
        .await?;
    drop(opened);
    app.publish(["m-2"]).await?;
    app.queue.rig.trim().await?;
    let (running, _) = app.run().await?;
    app.until_billed(2).await?;
    watched.until_raised().await?;
    app.stop(running).await?;
    app.ensure_billed_once(["m-1", "m-2"]).await
}
