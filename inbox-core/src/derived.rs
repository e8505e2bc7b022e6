//! Derives idempotency keys and outgoing message ids from the message being handled.
//!
//! **These derivations must never change,** because other systems remember their results. The guide documents them.
//!
//! Each hashes a list of parts, and different lists never produce the same bytes. Like the tenant, a new input must
//! be appended as a further part only when it is present, so that all other results stay the same.

use sha2::{Digest as _, Sha256};
use uuid::{Builder, Uuid};

use crate::message::hex;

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
        hex(&self.digest("idempotency-key", &[step]))
    }

    /// `rerun` is empty unless an operator is running a processed message again. `position` starts at 0.
    pub(crate) fn outgoing_id(self, rerun: &str, destination: &str, position: u64) -> Uuid {
        let digest = self.digest("message-id", &[rerun, destination, &position.to_string()]);
        Builder::from_custom_bytes(std::array::from_fn(|index| digest[index])).into_uuid()
    }

    fn digest(self, purpose: &str, rest: &[&str]) -> [u8; 32] {
        let mut hash = Sha256::new();
        let origin = [purpose, self.namespace, self.consumer, self.message_id];
        for part in origin.iter().chain(rest).chain(&self.tenant) {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part.as_bytes());
        }
        hash.finalize().into()
    }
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
            ORIGIN.outgoing_id("", "charges", 0).to_string(),
            "5a7567c0-83cb-8551-92e7-f0bbddf82553"
        );
        let origin = Origin {
            message_id: "größe",
            ..ORIGIN
        };
        assert_eq!(
            origin
                .outgoing_id("replay:ticket-7", "charges", 10)
                .to_string(),
            "3a516216-a662-81ec-9c06-d4bebcc3ed37"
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
            ORIGIN.outgoing_id("", "a1", 1),
            ORIGIN.outgoing_id("", "a", 11)
        );
    }
}
