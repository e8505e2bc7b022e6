//! What only one source of an inbox may use at a broker.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// Something at a broker that two sources of one inbox must not share, such as a queue or the name of a member.
///
/// Two reservations are of the same thing if they are equal. `Display` gives the description.
#[derive(Clone, PartialEq, Eq)]
pub struct Reservation {
    broker: u64,
    description: String,
}

impl Reservation {
    /// `broker` tells one broker from another and is never shown, so it may hold credentials. `description` continues
    /// "the sources `a` and `b` share ..." with the thing, the harm and the remedy.
    pub fn new(broker: impl Hash, description: impl Into<String>) -> Self {
        let mut hasher = DefaultHasher::new();
        broker.hash(&mut hasher);
        Self {
            broker: hasher.finish(),
            description: description.into(),
        }
    }
}

impl fmt::Display for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reservation")
            .field(&self.description)
            .finish()
    }
}
