//! The hash that distinguishes a duplicate from a different message with the same id.

use sha2::{Digest as _, Sha256};

/// The first 8 bytes of the SHA-256 hash of a payload.
///
/// It is only compared between messages that have the same id, so 64 bits are enough to detect a reused id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PayloadHash([u8; 8]);

impl PayloadHash {
    /// Computes the hash of a payload.
    #[must_use]
    pub fn of(payload: &[u8]) -> Self {
        let digest = Sha256::digest(payload);
        Self(std::array::from_fn(|index| digest[index]))
    }

    /// Returns the hash as it is stored.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns `true` if `stored` is the hash of a different payload. A value of another length never differs.
    #[must_use]
    pub fn differs_from(&self, stored: Option<&[u8]>) -> bool {
        stored.is_some_and(|stored| stored.len() == self.0.len() && stored != self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_different_lengths_never_conflict() {
        let hash = PayloadHash::of(b"a");
        assert_eq!(hex::encode(hash.as_bytes()), "ca978112ca1bbdca");
        assert!(!hash.differs_from(None));
        assert!(!hash.differs_from(Some(hash.as_bytes())));
        assert!(hash.differs_from(Some(PayloadHash::of(b"b").as_bytes())));
        assert!(!hash.differs_from(Some(&[1; 33])));
    }
}
