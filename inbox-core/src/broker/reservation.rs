//! Broker resources that the sources of an inbox must not share.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// A broker resource that two sources of one inbox must not share, such as a queue or a group member's name.
///
/// Two reservations conflict if they are equal. `Display` prints the description.
#[derive(Clone, PartialEq, Eq)]
pub struct Reservation {
    broker: u64,
    description: String,
}

impl Reservation {
    /// Creates a reservation for a broker resource that two sources must not share.
    ///
    /// `broker` identifies the broker. It is never displayed, so it may contain credentials. `description` completes
    /// the sentence "the sources `a` and `b` share ...", and should name the resource, the consequence and the remedy.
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
