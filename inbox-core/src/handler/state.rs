//! Application state that handlers share.

use std::any::{Any, TypeId, type_name};
use std::collections::HashMap;
use std::fmt;

/// The requirements that a handler's parameters place on the builder. `build()` checks them.
#[derive(Debug, Default)]
pub struct Requirements {
    state: Vec<StateRequirement>,
    needs_tenant: bool,
}

/// A type of state that a handler requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateRequirement {
    id: TypeId,
    name: &'static str,
}

impl StateRequirement {
    /// Returns the name of the type.
    #[must_use]
    pub const fn type_name(&self) -> &'static str {
        self.name
    }
}

impl Requirements {
    /// Requires the builder to have state of type `T`.
    pub fn state<T: Any>(&mut self) {
        self.state.push(StateRequirement {
            id: TypeId::of::<T>(),
            name: type_name::<T>(),
        });
    }

    /// Requires the handler's messages to have a [tenant](crate::extract::Tenant).
    pub const fn tenant(&mut self) {
        self.needs_tenant = true;
    }

    /// Returns `true` if [`tenant`](Self::tenant) was called.
    #[doc(hidden)]
    #[must_use]
    pub const fn needs_tenant(&self) -> bool {
        self.needs_tenant
    }

    /// Returns the required types that are missing from `state`.
    #[doc(hidden)]
    #[must_use]
    pub fn missing(&self, state: &StateMap) -> Vec<StateRequirement> {
        self.state
            .iter()
            .filter(|needed| !state.0.contains_key(&needed.id))
            .copied()
            .collect()
    }
}

/// The values passed to the builder's `state` method, one per type.
///
/// # Examples
///
/// ```
/// # use inbox_core::__internal::StateMap;
/// # use inbox_core::*;
/// let mut state = StateMap::new();
/// state.insert(7_u64);
/// assert_eq!(state.get::<u64>(), Some(&7));
/// ```
#[derive(Default)]
pub struct StateMap(HashMap<TypeId, (&'static str, Box<dyn Any + Send + Sync>)>);

impl StateMap {
    /// Creates an empty map.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Inserts a value. Returns `false` if it replaced an earlier value of the same type.
    pub fn insert<T: SharedState>(&mut self, value: T) -> bool {
        self.0
            .insert(TypeId::of::<T>(), (type_name::<T>(), Box::new(value)))
            .is_none()
    }

    /// Returns the value of type `T`, if there is one.
    #[must_use]
    pub fn get<T: Any>(&self) -> Option<&T> {
        self.0
            .get(&TypeId::of::<T>())
            .and_then(|(_, value)| value.downcast_ref())
    }

    /// Returns the names of the values' types, in alphabetical order.
    #[must_use]
    pub fn type_names(&self) -> Vec<&'static str> {
        let mut names = Vec::from_iter(self.0.values().map(|(name, _)| *name));
        names.sort_unstable();
        names
    }
}

impl fmt::Debug for StateMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.type_names()).finish()
    }
}

/// A type that handlers can share as [`State`](crate::State). Implemented for every `Clone + Send + Sync + 'static`
/// type.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be shared between handlers",
    label = "needs `Clone + Send + Sync + 'static`",
    note = "each message gets a clone, on any thread: add `#[derive(Clone)]` or wrap it in `Arc<..>`, and put mutable state in a `Mutex`"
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
