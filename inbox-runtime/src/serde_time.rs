//! Serializes times in RFC 3339 (UTC) and durations in seconds, for `#[serde(with = "crate::serde_time")]`.

use std::time::{Duration, SystemTime};

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer, Serialize, Serializer};

pub(crate) trait Time: Sized {
    type Repr: Serialize + DeserializeOwned;

    fn to_repr(&self) -> Self::Repr;
    fn from_repr(repr: Self::Repr) -> Option<Self>;
}

pub(crate) fn serialize<T: Time, S: Serializer>(
    time: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    time.to_repr().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Time, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::from_repr(T::Repr::deserialize(deserializer)?)
        .ok_or_else(|| D::Error::custom("invalid time or duration"))
}

impl Time for SystemTime {
    /// `None` after the year 9999. Producers choose some times, and one of them must not fail a whole list.
    type Repr = Option<String>;

    fn to_repr(&self) -> Self::Repr {
        Some(jiff::Timestamp::try_from(*self).ok()?.to_string())
    }

    fn from_repr(text: Self::Repr) -> Option<Self> {
        text?
            .parse::<jiff::Timestamp>()
            .and_then(Self::try_from)
            .ok()
    }
}

impl Time for Duration {
    type Repr = f64;

    fn to_repr(&self) -> f64 {
        self.as_secs_f64()
    }

    fn from_repr(seconds: f64) -> Option<Self> {
        Self::try_from_secs_f64(seconds).ok()
    }
}

impl<T: Time> Time for Option<T> {
    type Repr = Option<T::Repr>;

    fn to_repr(&self) -> Self::Repr {
        self.as_ref().map(T::to_repr)
    }

    fn from_repr(repr: Self::Repr) -> Option<Self> {
        repr.map_or(Some(None), |repr| T::from_repr(repr).map(Some))
    }
}
