//! Counts the steps that a process reaches, and acts at one of them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::observe::Step;

type Act = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Tripwire(Mutex<State>);

#[derive(Default)]
struct State {
    reached: Vec<Step>,
    /// After how many steps it acts.
    armed: Option<(usize, Act)>,
}

impl Tripwire {
    /// The steps since this was last called.
    pub(super) fn take_steps(&self) -> Vec<Step> {
        std::mem::take(&mut self.lock().reached)
    }

    /// Lets so many steps pass from now, and acts at the next, on the thread of the process.
    pub(super) fn arm(&self, steps: usize, act: impl FnOnce() + Send + 'static) {
        *self.lock() = State {
            reached: Vec::new(),
            armed: Some((steps, Box::new(act))),
        };
    }

    pub(super) fn reach(&self, step: Step) {
        let mut state = self.lock();
        let passed = state.reached.len();
        state.reached.push(step);
        let due = state.armed.take_if(|(steps, _)| *steps == passed);
        drop(state);
        if let Some((_, act)) = due {
            act();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
