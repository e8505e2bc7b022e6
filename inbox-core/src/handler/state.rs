//! The application's values that handlers share.

use std::any::{Any, TypeId, type_name};
use std::collections::HashMap;
use std::fmt;

/// What a handler's parameters and its result need from the builder.
#[derive(Debug, Default)]
pub struct Requirements {
    state: Vec<StateRequirement>,
    needs_client: bool,
}

/// One type of state that a handler asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateRequirement {
    id: TypeId,
    name: &'static str,
}

impl StateRequirement {
    /// The type's name.
    #[must_use]
    pub const fn type_name(&self) -> &'static str {
        self.name
    }
}

impl Requirements {
    /// Asks for a value of type `T` in the builder's state.
    pub fn state<T: Any>(&mut self) {
        self.state.push(StateRequirement {
            id: TypeId::of::<T>(),
            name: type_name::<T>(),
        });
    }

    /// Asks for sources whose peer [waits for an answer](crate::Peer::Client).
    pub const fn client(&mut self) {
        self.needs_client = true;
    }

    /// Whether [`client`](Self::client) was asked for.
    #[must_use]
    pub const fn needs_client(&self) -> bool {
        self.needs_client
    }

    /// The requirements that `state` does not meet.
    #[must_use]
    pub fn missing(&self, state: &StateMap) -> Vec<StateRequirement> {
        self.state
            .iter()
            .filter(|needed| !state.0.contains_key(&needed.id))
            .copied()
            .collect()
    }
}

/// The values given to the builder with `.state(..)`, one per type.
#[derive(Default)]
pub struct StateMap(HashMap<TypeId, (&'static str, Box<dyn Any + Send + Sync>)>);

impl StateMap {
    /// No state.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a value; a second one of the same type replaces the first, and `false` says that it did.
    pub fn insert<T: SharedState>(&mut self, value: T) -> bool {
        self.0
            .insert(TypeId::of::<T>(), (type_name::<T>(), Box::new(value)))
            .is_none()
    }

    /// The value of type `T`.
    #[must_use]
    pub fn get<T: Any>(&self) -> Option<&T> {
        self.0
            .get(&TypeId::of::<T>())
            .and_then(|(_, value)| value.downcast_ref())
    }
}

impl fmt::Debug for StateMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set()
            .entries(self.0.values().map(|(name, _)| name))
            .finish()
    }
}

/// What can be shared between handlers as [`State`](crate::State).
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be shared between handlers",
    label = "needs `Clone + Send + Sync + 'static`",
    note = "each message gets a clone, on any thread: add `#[derive(Clone)]` or wrap it in `Arc<..>`, and what changes in a `Mutex`"
)]
pub trait SharedState: Clone + Send + Sync + 'static {}

#[diagnostic::do_not_recommend]
impl<T: Clone + Send + Sync + 'static> SharedState for T {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_state_is_named() {
        let mut requirements = Requirements::default();
        requirements.state::<u64>();
        requirements.state::<String>();
        let mut state = StateMap::new();
        assert!(state.insert(7_u64));
        assert!(
            !state.insert(8_u64),
            "the second value of a type is reported"
        );
        let missing = requirements.missing(&state);
        assert_eq!(missing.len(), 1);
        assert!(missing[0].type_name().contains("String"));
    }
}
