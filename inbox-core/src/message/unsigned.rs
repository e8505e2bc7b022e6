//! Keeps [unsigned headers](Envelope::unsigned_headers) out of a message's identity.
//!
//! If a webhook's id is signed, the original message lists the headers that are not. Every process can therefore hide
//! them from the transform and from the readers of the identity.

use std::borrow::Cow;

use super::envelope::Envelope;
use super::headers::Headers;

impl Envelope {
    /// Returns the envelope from which the id, the tenant and the creation time are read.
    pub(super) fn without_unsigned(&self) -> Cow<'_, Self> {
        let mut envelope = Cow::Borrowed(self);
        if !self.unsigned_headers.is_empty() {
            take_unsigned(envelope.to_mut());
        }
        envelope
    }
}

/// Removes the unsigned headers from an envelope, and returns them.
pub fn take_unsigned(envelope: &mut Envelope) -> Headers {
    let mut unsigned = Headers::new();
    for name in std::mem::take(&mut envelope.unsigned_headers) {
        for value in envelope.headers.get_all(&name) {
            unsigned.push(&name, value.to_vec());
        }
        envelope.headers.remove(&name);
    }
    unsigned
}

/// Puts back the result of [`take_unsigned`], except for the headers that have been set since then.
pub fn restore_unsigned(envelope: &mut Envelope, mut unsigned: Headers) {
    for (name, _) in envelope.headers.entries() {
        unsigned.remove(name);
    }
    for (name, value) in unsigned.iter() {
        envelope.headers.push(name, value.to_vec());
        envelope.unsigned_headers.push(name.to_owned());
    }
}
