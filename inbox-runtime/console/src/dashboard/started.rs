//! The latest actions that this process has started.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use tokio::task::{AbortHandle, JoinHandle};

use super::request::Params;

const MAX_KEPT: usize = 100;

#[derive(Default)]
pub(super) struct Started(Mutex<VecDeque<(Params, SystemTime, AbortHandle)>>);

impl Started {
    /// Runs the action of a form in a task, so that it is not canceled if the browser disconnects.
    ///
    /// A confirmation counts once. If it is sent again, this returns the time of the first.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        form: &Params,
        now: SystemTime,
        action: impl Future<Output = T> + Send + 'static,
    ) -> Result<JoinHandle<T>, SystemTime> {
        let (mut all, is_confirmation) = (self.lock(), form.get("as_of").is_some());
        if let Some((_, first, _)) = all.iter().find(|(it, ..)| is_confirmation && it == form) {
            return Err(*first);
        }
        let task = tokio::spawn(action);
        all.truncate(MAX_KEPT - 1);
        all.push_front((form.clone(), now, task.abort_handle()));
        Ok(task)
    }

    pub(super) fn is_running(&self, started_at: SystemTime) -> bool {
        let all = self.lock();
        all.iter()
            .any(|(_, at, task)| *at == started_at && !task.is_finished())
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Params, SystemTime, AbortHandle)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
