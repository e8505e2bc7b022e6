//! Shares reads of the status among requests.
//!
//! The status queries every table, so it is slowest during an incident. Pages that resolve one must work without it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, Status};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::request::{PageError, Params};
use crate::queries::STATUS_TIMEOUT;

/// How long a status is reused for pages that show only its alerts.
const MAX_AGE: Duration = Duration::from_secs(15);

type Reading = Result<Arc<Status>, PageError>;

/// A value, and when it was read.
type Cached<T> = Arc<Mutex<Option<(Instant, T)>>>;

#[derive(Default)]
pub(super) struct SharedStatus {
    /// A running read holds this lock.
    latest: Cached<Reading>,
    last_success: Cached<Arc<Status>>,
}

impl SharedStatus {
    pub(super) async fn for_page<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
        params: &Params,
    ) -> Reading {
        let done = params.time("done")?;
        let follows_action = done.is_some_and(|it| it.elapsed().unwrap_or_default() < MAX_AGE);
        let (max_age, wait) = match params.get("view") {
            None | Some("overview" | "system") => (Duration::ZERO, STATUS_TIMEOUT),
            Some("consumers" | "consumer") => (Duration::ZERO, Duration::from_secs(3)),
            _ if follows_action => (Duration::ZERO, Duration::from_secs(1)),
            _ => (MAX_AGE, Duration::from_secs(1)),
        };
        if let Ok(reading) = timeout(wait, self.read(admin.clone(), max_age)).await {
            return reading;
        }
        match &*self.last_success.lock().await {
            Some((at, status)) if at.elapsed() < 2 * MAX_AGE => Ok(Arc::clone(status)),
            _ => Err(too_slow()),
        }
    }

    /// Returns a status of any age, so that an error page can name the installation while its database is down.
    pub(super) async fn last(&self) -> Option<Arc<Status>> {
        Some(self.last_success.lock().await.clone()?.1)
    }

    async fn read<Db: InboxDatabase>(&self, admin: Admin<Db>, max_age: Duration) -> Reading {
        let asked_at = Instant::now();
        let mut latest = Arc::clone(&self.latest).lock_owned().await;
        if let Some((at, reading)) = &*latest
            && *at + max_age > asked_at
        {
            return reading.clone();
        }
        let last_success = Arc::clone(&self.last_success);
        // The read outlives a page that stops waiting, because starting over would add load and might never finish.
        let task = tokio::spawn(async move {
            let reading = match timeout(STATUS_TIMEOUT, Box::pin(admin.status())).await {
                Ok(status) => status.map(Arc::new).map_err(PageError::from),
                Err(_) => Err(too_slow()),
            };
            if let Ok(status) = &reading {
                *last_success.lock().await = Some((Instant::now(), Arc::clone(status)));
            }
            *latest = Some((Instant::now(), reading.clone()));
            reading
        });
        task.await
            .map_err(|error| PageError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?
    }
}

fn too_slow() -> PageError {
    let text = "the database did not return the status in time";
    PageError(StatusCode::SERVICE_UNAVAILABLE, text.to_owned())
}
