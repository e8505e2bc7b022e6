//! The hash that distinguishes a duplicate from a different message with the same id.

use sha2::{Digest as _, Sha256};

/// The SHA-256 hash of a payload, prefixed with a byte that identifies the algorithm so that it can be changed later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PayloadHash([u8; 33]);

impl PayloadHash {
    const SHA_256: u8 = 1;

    /// Computes the hash of a payload.
    #[must_use]
    pub fn of(payload: &[u8]) -> Self {
        let mut bytes = [Self::SHA_256; 33];
        let (_, digest) = bytes.split_at_mut(1);
        digest.copy_from_slice(&Sha256::digest(payload));
        Self(bytes)
    }

    /// Returns the algorithm byte and the digest, as they are stored.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns `true` if `stored` uses the same algorithm and is the hash of a different payload.
    #[must_use]
    pub fn differs_from(&self, stored: Option<&[u8]>) -> bool {
        stored.is_some_and(|stored| stored.first() == self.0.first() && stored != self.0)
    }
}

/// Returns bytes as lowercase hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_from_different_algorithms_never_conflict() {
        let hash = PayloadHash::of(b"a");
        assert!(!hash.differs_from(None));
        assert!(!hash.differs_from(Some(hash.as_bytes())));
        assert!(hash.differs_from(Some(PayloadHash::of(b"b").as_bytes())));
        let mut newer = PayloadHash::of(b"b").as_bytes().to_vec();
        newer[0] = 2;
        assert!(!hash.differs_from(Some(&newer)));
    }
}
