//! The latest actions that this process has started.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use inbox_runtime::admin::AdminError;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::format::with_causes;
use crate::outcome::Outcome;

const MAX_KEPT: usize = 100;

/// How far an action has come. The audit log cannot say so if it could not be written.
#[derive(Clone)]
pub(super) enum Stage {
    Running,
    Done,
    Failed(String),
}

struct Entry {
    confirmation: Option<String>,
    started_at: SystemTime,
    end: Arc<OnceLock<Stage>>,
}

#[derive(Default)]
pub(super) struct Started(Mutex<VecDeque<Entry>>);

impl Started {
    /// Runs an action in a task, so that it is not canceled if the browser disconnects.
    ///
    /// The form of a `confirmation` counts once, unless it has failed. If it is sent again, this returns the time of the first.
    pub(super) fn spawn(
        &self,
        confirmation: Option<String>,
        now: SystemTime,
        action: impl Future<Output = Result<Outcome, AdminError>> + Send + 'static,
    ) -> Result<JoinHandle<Result<Outcome, AdminError>>, SystemTime> {
        let (mut all, end) = (self.0.lock(), Arc::new(OnceLock::new()));
        let is_same = |it: &&Entry| {
            it.confirmation == confirmation && !matches!(it.end.get(), Some(Stage::Failed(_)))
        };
        if let Some(first) = confirmation.as_ref().and(all.iter().find(is_same)) {
            return Err(first.started_at);
        }
        all.truncate(MAX_KEPT - 1);
        all.push_front(Entry {
            confirmation,
            started_at: now,
            end: Arc::clone(&end),
        });
        Ok(tokio::spawn(async move {
            let outcome = action.await;
            end.get_or_init(|| match &outcome {
                Ok(_) => Stage::Done,
                Err(error) => Stage::Failed(with_causes(error)),
            });
            outcome
        }))
    }

    /// Returns `None` for an action of another process.
    pub(super) fn stage(&self, started_at: SystemTime) -> Option<Stage> {
        let all = self.0.lock();
        let entry = all.iter().find(|it| it.started_at == started_at)?;
        Some(entry.end.get().cloned().unwrap_or(Stage::Running))
    }
}
