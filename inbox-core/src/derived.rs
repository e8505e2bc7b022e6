//! Derives idempotency keys and outgoing message ids from the message being handled, and brokers' deduplication ids.
//!
//! **These derivations must never change,** because other systems remember their results. The documentation of
//! `IdempotencyKey` specifies the first two.
//!
//! Each hashes a list of parts, and different lists never produce the same bytes. Like the tenant, a new input must
//! be appended as a further part only when it is present, so that all other results stay the same.

use sha2::{Digest as _, Sha256};
use uuid::{Builder, Uuid};

use crate::message::Envelope;

/// Identifies one consumer's message among those of all installations.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) consumer: &'a str,
    pub(crate) message_id: &'a str,
    pub(crate) tenant: Option<&'a str>,
}

impl Origin<'_> {
    pub(crate) fn idempotency_key(self, step: &str) -> String {
        hex::encode(self.digest("idempotency-key", &[step]))
    }

    /// `rerun` is empty unless an operator is running a processed message again. `message_type` is empty if the
    /// outgoing message has none. `position` starts at 0.
    pub(crate) fn outgoing_id(
        self,
        rerun: &str,
        destination: &str,
        message_type: &str,
        position: u64,
    ) -> Uuid {
        let position = position.to_string();
        let digest = self.digest("message-id", &[rerun, destination, message_type, &position]);
        Builder::from_custom_bytes(std::array::from_fn(|index| digest[index])).into_uuid()
    }

    fn digest(self, purpose: &str, rest: &[&str]) -> [u8; 32] {
        let origin = [purpose, self.namespace, self.consumer, self.message_id];
        digest(origin.iter().chain(rest).copied().chain(self.tenant))
    }
}

/// Returns the id by which a broker may drop copies of an outbox message, or `None` if the message has no id.
///
/// A broker confirms the messages that it drops, so this covers everything that can lead to another claim: the
/// destination and the type select the consumer, and the tenant is part of the claim's id. `resend` identifies
/// an operator's request to send the message again, which the broker must not drop either.
#[must_use]
pub fn deduplication_id(
    destination: &str,
    tenant: Option<&str>,
    envelope: &Envelope,
    resend: Option<i64>,
) -> Option<String> {
    let message_type = envelope.type_name().unwrap_or_default();
    let (id, tenant) = (envelope.id.as_deref()?, tenant.unwrap_or_default());
    let parts = ["deduplication-id", destination, &message_type, id, tenant];
    let resend = resend.map(|resend| resend.to_string());
    Some(hex::encode(digest(
        parts.into_iter().chain(resend.as_deref()),
    )))
}

fn digest<'a>(parts: impl IntoIterator<Item = &'a str>) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part.as_bytes());
    }
    hash.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin<'_> = Origin {
        namespace: "shop",
        consumer: "billing",
        message_id: "m-1",
        tenant: None,
    };

    /// These values were computed independently, from the guide's description. Never update them.
    #[test]
    fn keys_and_ids_are_the_same_in_every_release() {
        assert_eq!(
            ORIGIN.idempotency_key("charge"),
            "12dc2e6d6b03c182f5e1e186cd313ae2e1547061df8c4c8632fd57a908d0364b"
        );
        assert_eq!(
            ORIGIN.outgoing_id("", "charges", "", 0).to_string(),
            "4589eca5-88e4-8c51-9349-9fcfe545b814"
        );
        let origin = Origin {
            message_id: "größe",
            ..ORIGIN
        };
        assert_eq!(
            origin
                .outgoing_id("replay:ticket-7", "charges", "Charged", 10)
                .to_string(),
            "0a990616-24c7-8609-83b5-693c93d40431"
        );
        let origin = Origin {
            tenant: Some("acme"),
            ..ORIGIN
        };
        assert_eq!(
            origin.idempotency_key("charge"),
            "9512a2dcb6f081a0007d6d006d542e63a42750c80cd07094885a59b0296b9b47"
        );
    }

    #[test]
    fn moving_text_to_a_neighboring_part_changes_the_result() {
        let moved = Origin {
            namespace: "shopb",
            consumer: "illing",
            ..ORIGIN
        };
        assert_ne!(moved.idempotency_key("a"), ORIGIN.idempotency_key("a"));
        assert_ne!(
            ORIGIN.outgoing_id("", "to", "a1", 1),
            ORIGIN.outgoing_id("", "to", "a", 11)
        );
    }
}
