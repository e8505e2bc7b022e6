//! Decides what the result of a background task means for its alert.

use inbox_core::__internal::ErrorClass;

use super::Context;
use crate::db::InboxDatabase;
use crate::observe::TaskHealth;

impl<Db: InboxDatabase> Context<Db> {
    pub(crate) fn task_health(&self, task: &str) -> TaskHealth {
        TaskHealth::new(self.monitor.alerts(), task, None)
    }

    /// Records one run of a task that uses the database.
    pub(crate) fn record_run<T>(&self, health: &mut TaskHealth, result: &sqlx::Result<T>) {
        match result {
            Ok(_) => health.record_success(),
            Err(error) => self.record_failure(health, error),
        }
    }

    /// An outage has its own alert. If other tasks reach the database, however, a timeout is this task's failure.
    pub(crate) fn record_failure(&self, health: &mut TaskHealth, error: &sqlx::Error) {
        if is_outage::<Db>(error) && self.monitor.database().is_down() {
            return;
        }
        match is_busy::<Db>(error) {
            true => health.record_busy(error),
            false => health.record_failure(error),
        }
    }
}

/// Returns `true` if other work holds a lock, or all of the pool's connections.
pub(crate) fn is_busy<Db: InboxDatabase>(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::PoolTimedOut) || Db::classify(error) == ErrorClass::Transient
}

pub(crate) fn is_outage<Db: InboxDatabase>(error: &sqlx::Error) -> bool {
    Db::classify(error).is_outage()
}
