//! How to read the messages of one source.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::__internal::{limit_decompression, unusable_at};
use inbox_core::extract::UnreadablePayload;
use inbox_core::{Envelope, HandlerError, Place};

type Transform =
    dyn Fn(Envelope) -> BoxFuture<'static, Result<Envelope, HandlerError>> + Send + Sync;

/// The part of a [`SourceConfig`](super::SourceConfig) that derives the envelope that handlers see.
#[derive(Clone)]
pub(crate) struct Format {
    pub(crate) message_type: Option<Vec<Place>>,
    pub(crate) key: Option<Vec<Place>>,
    pub(crate) max_decompressed_size: Option<usize>,
    /// The checks reject more than one.
    pub(crate) transforms: Vec<Arc<Transform>>,
    pub(crate) timeout: Duration,
    /// `None` in the test kit, which parks every message that has to wait.
    pub(crate) max_hold: Option<Duration>,
}

impl Format {
    /// Creates a format that keeps the source's defaults.
    pub(crate) const fn new() -> Self {
        Self {
            message_type: None,
            key: None,
            max_decompressed_size: None,
            transforms: Vec::new(),
            timeout: Duration::from_secs(10),
            max_hold: Some(Duration::from_mins(15)),
        }
    }

    pub(crate) const fn has_transform(&self) -> bool {
        !self.transforms.is_empty()
    }

    /// Returns `true` if handlers get another envelope than the one that was delivered.
    pub(crate) const fn changes_envelopes(&self) -> bool {
        self.has_transform()
            || self.message_type.is_some()
            || self.key.is_some()
            || self.max_decompressed_size.is_some()
    }

    /// Returns the reason why the value of `place` cannot be read, if its search gets to a damaged payload or value.
    pub(crate) fn unreadable(
        &self,
        envelope: &Envelope,
        place: &Place,
    ) -> Option<UnreadablePayload> {
        let configured = match place {
            Place::TypeProperty => &self.message_type,
            Place::KeyProperty => &self.key,
            _ => &None,
        };
        // A CloudEvent falls back on its own type.
        let places = configured.iter().flatten().chain([place]);
        places
            .take_while(|place| envelope.text_in(place).is_none())
            .find_map(|place| unusable_at(envelope, place))
    }

    /// Applies the limit on decompression, and sets the type and the key from their places.
    pub(crate) fn resolve(&self, mut envelope: Envelope) -> Envelope {
        limit_decompression(&mut envelope, self.max_decompressed_size);
        let first = |places: &Vec<Place>| {
            places
                .iter()
                .find_map(|place| envelope.text_in(place))
                .map(Cow::into_owned)
        };
        let (message_type, key) = (
            self.message_type.as_ref().map(first),
            self.key.as_ref().map(first),
        );
        envelope.message_type = message_type.unwrap_or(envelope.message_type);
        envelope.key = key.unwrap_or(envelope.key);
        envelope
    }
}
