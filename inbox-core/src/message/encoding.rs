//! Decompresses a payload according to its content encoding.

use std::borrow::Cow;
use std::io::Read;

use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use serde::de::IgnoredAny;

use super::envelope::{Envelope, UnreadablePayload};
use super::json;

/// The header that lists the encodings of a payload, in the order in which they were applied (RFC 9110, section 8.4).
pub const CONTENT_ENCODING: &str = "content-encoding";

/// The default limit for all layers combined. A kilobyte of gzip can expand to a megabyte, and decoding that into a
/// `serde_json::Value` can take a hundred more.
const MAX_DECOMPRESSED_SIZE: usize = 1 << 20;

/// Sets the size up to which everything that reads this envelope decompresses its payload. `None` is the default.
pub const fn limit_decompression(envelope: &mut Envelope, bytes: Option<usize>) {
    envelope.max_decompressed_size = bytes;
}

/// Returns the decompressed payload.
pub(super) fn plain(envelope: &Envelope) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
    let limit = envelope
        .max_decompressed_size
        .unwrap_or(MAX_DECOMPRESSED_SIZE);
    plain_within(envelope, limit).map_err(UnreadablePayload::naming_the_setting)
}

pub(super) fn plain_within(
    envelope: &Envelope,
    limit: usize,
) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
    let mut bytes = Cow::Borrowed(&*envelope.payload);
    if envelope.headers.get(CONTENT_ENCODING).is_none() || bytes.is_empty() {
        return Ok(bytes);
    }
    let lists = Vec::from_iter(envelope.headers.get_all(CONTENT_ENCODING));
    // Spring AMQP writes `gzip:UTF-8`.
    let encodings = lists
        .iter()
        .flat_map(|list| list.split(|byte| matches!(byte, b',' | b':')));
    let mut room = limit;
    for encoding in encodings.map(<[u8]>::trim_ascii).rev() {
        let encoding = String::from_utf8_lossy(encoding).to_ascii_lowercase();
        let inflated = match encoding.as_str() {
            "gzip" | "x-gzip" => inflate(MultiGzDecoder::new(&*bytes), room),
            "deflate" => inflate(ZlibDecoder::new(&*bytes), room),
            "br" | "brotli" | "bzip2" | "compress" | "x-compress" | "lz4" | "lzma" | "snappy"
            | "xz" | "zip" | "zlib" | "zstd" | "aes128gcm" | "base64" | "quoted-printable" => {
                Err("only `gzip` and `deflate` can be read".to_owned())
            }
            // AMQP producers also put other values here, mostly character sets.
            _ => continue,
        };
        match inflated {
            Ok(inflated) if inflated.len() > room => {
                return Err(UnreadablePayload::too_large(limit));
            }
            Ok(inflated) => {
                room -= inflated.len();
                bytes = Cow::Owned(inflated);
            }
            // Some bridges decompress the payload but keep the header.
            Err(_) if json::read::<IgnoredAny>(&bytes).is_ok() => break,
            Err(why) => {
                let encoding = encoding.escape_debug().to_string();
                return Err(UnreadablePayload::new(format!(
                    "its content encoding is `{encoding:.40}`, but {why}"
                )));
            }
        }
    }
    Ok(bytes)
}

/// Reads at most `room + 1` bytes, so that the caller can detect an overflow.
fn inflate(decoder: impl Read, room: usize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    decoder
        .take((room as u64).saturating_add(1))
        .read_to_end(&mut bytes)
        .map_err(|error| format!("it cannot be decompressed ({error})"))?;
    Ok(bytes)
}
