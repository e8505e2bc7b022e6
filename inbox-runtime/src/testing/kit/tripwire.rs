//! Records the fail points that a process reaches, and runs an action at one of them.

use parking_lot::Mutex;

use crate::observe::FailPoint;

type Action = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Tripwire(Mutex<State>);

#[derive(Default)]
struct State {
    reached: Vec<FailPoint>,
    /// The action, and the number of fail points to skip before it.
    armed: Option<(usize, Action)>,
}

impl Tripwire {
    /// Returns the fail points that were reached since the last call.
    pub(super) fn take_points(&self) -> Vec<FailPoint> {
        std::mem::take(&mut self.0.lock().reached)
    }

    /// Skips `points` fail points, and runs `action` on the process's thread at the next one.
    pub(super) fn arm(&self, points: usize, action: impl FnOnce() + Send + 'static) {
        *self.0.lock() = State {
            reached: Vec::new(),
            armed: Some((points, Box::new(action))),
        };
    }

    pub(super) fn reach(&self, point: FailPoint) {
        let mut state = self.0.lock();
        let passed = state.reached.len();
        state.reached.push(point);
        let due = state.armed.take_if(|(points, _)| *points == passed);
        drop(state);
        if let Some((_, action)) = due {
            action();
        }
    }
}
