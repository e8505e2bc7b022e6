//! Counts the fail points that a process reaches, and acts at one of them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::observe::FailPoint;

type Act = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Tripwire(Mutex<State>);

#[derive(Default)]
struct State {
    reached: Vec<FailPoint>,
    /// After how many fail points it acts.
    armed: Option<(usize, Act)>,
}

impl Tripwire {
    /// The fail points since this was last called.
    pub(super) fn take_points(&self) -> Vec<FailPoint> {
        std::mem::take(&mut self.lock().reached)
    }

    /// Lets so many fail points pass from now, and acts at the next, on the thread of the process.
    pub(super) fn arm(&self, points: usize, act: impl FnOnce() + Send + 'static) {
        *self.lock() = State {
            reached: Vec::new(),
            armed: Some((points, Box::new(act))),
        };
    }

    pub(super) fn reach(&self, point: FailPoint) {
        let mut state = self.lock();
        let passed = state.reached.len();
        state.reached.push(point);
        let due = state.armed.take_if(|(points, _)| *points == passed);
        drop(state);
        if let Some((_, act)) = due {
            act();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
