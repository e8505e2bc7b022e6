//! Sanitizes incoming frames before the AMQP client parses them.
//!
//! lapin 4.13 ends the connection if a routing key, property or header name is not UTF-8, or if the headers are too
//! deeply nested. That repeats with every redelivery, so one message would stop the queue. All other bytes pass
//! unchanged.
//!
//! This is also the only place that sees the server's version, which lapin 4.13 does not expose.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use futures_io::{AsyncRead, AsyncWrite};
use futures_util::stream::Stream;
use lapin::protocol::connection::AMQPMethod;
use lapin::protocol::{AMQPClass, parse_class};

/// Arrays and tables nested deeper than this reach the client as raw bytes. This is the limit of lapin 4.13.
const MAX_DEPTH: usize = 64;

/// The class and method of `basic.deliver`.
const DELIVER: [u8; 4] = [0, 60, 0, 60];

const FRAME_HEAD: usize = 7;
const METHOD_FRAME: u8 = 1;
const HEADER_FRAME: u8 = 2;

pub(super) type GuardedRuntime = Runtime<RuntimeParts<Tokio, GuardedReactor>>;

/// Returns the runtime for an AMQP connection. Must be called within a tokio runtime.
pub(super) fn runtime() -> GuardedRuntime {
    Runtime::new(RuntimeParts::new(
        Tokio::current(),
        GuardedReactor(Tokio::current()),
    ))
}

/// A TCP stream, with or without TLS.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

#[derive(Clone, Debug)]
pub(super) struct GuardedReactor(Tokio);

impl Reactor for GuardedReactor {
    type TcpStream = Guarded<Box<dyn Socket>>;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<H: Send + 'static>(
        &self,
        _: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<Self::TcpStream, _>(io::Error::from(io::ErrorKind::Unsupported))
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(&self, duration: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(duration)
    }

    fn tcp_connect_addr(
        &self,
        address: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        let connecting = self.0.tcp_connect_addr(address);
        async move {
            Ok(Guarded::new(
                Box::new(connecting.await?) as Box<dyn Socket>,
                ServerVersion::default(),
            ))
        }
    }
}

/// The major version of one connection's server. The nodes of a cluster can differ during an upgrade.
#[derive(Debug, Clone, Default)]
pub(super) struct ServerVersion(Arc<OnceLock<Option<u32>>>);

impl ServerVersion {
    /// Returns `None` before the handshake, or if the server has not stated its version.
    pub(super) fn major(&self) -> Option<u32> {
        *self.0.get()?
    }

    /// Reads only the connection's first method, which is `connection.start`.
    fn read(&self, method: &[u8]) {
        self.0.get_or_init(|| {
            let Ok((_, AMQPClass::Connection(AMQPMethod::Start(start)))) = parse_class(method)
            else {
                return None;
            };
            let version = start.server_properties.inner().get("version")?;
            let version = version.as_long_string()?.to_string();
            version.split('.').next()?.parse().ok()
        });
    }
}

/// A stream whose incoming frames are sanitized.
pub(super) struct Guarded<S> {
    stream: S,
    frames: Frames,
    chunk: Box<[u8]>,
}

impl<S> Guarded<S> {
    pub(super) fn new(stream: S, version: ServerVersion) -> Self {
        Self {
            stream,
            frames: Frames {
                version,
                ..Frames::default()
            },
            chunk: vec![0; 16 * 1024].into(),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        loop {
            let consumed = this.frames.read_into(buffer);
            if consumed > 0 || buffer.is_empty() {
                return Poll::Ready(Ok(consumed));
            }
            let read = ready!(Pin::new(&mut this.stream).poll_read(cx, &mut this.chunk))?;
            if read == 0 {
                return Poll::Ready(Ok(0));
            }
            this.frames.take(&this.chunk[..read]);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buffer)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_close(cx)
    }
}

/// Tracks frame boundaries. Only method and header frames are buffered whole, and they keep their length.
#[derive(Default)]
struct Frames {
    /// `consumed..ready` may be read; the rest is an incomplete frame.
    bytes: Vec<u8>,
    consumed: usize,
    ready: usize,
    /// How many more bytes of the current frame pass unchanged.
    passing: usize,
    version: ServerVersion,
}

impl Frames {
    fn read_into(&mut self, buffer: &mut [u8]) -> usize {
        let length = buffer.len().min(self.ready - self.consumed);
        buffer[..length].copy_from_slice(&self.bytes[self.consumed..self.consumed + length]);
        self.consumed += length;
        if self.consumed == self.ready {
            self.bytes.drain(..self.ready);
            (self.consumed, self.ready) = (0, 0);
        }
        length
    }

    fn take(&mut self, chunk: &[u8]) {
        self.bytes.extend_from_slice(chunk);
        loop {
            let waiting = self.bytes.len() - self.ready;
            if self.passing > 0 {
                let passing = self.passing.min(waiting);
                self.ready += passing;
                self.passing -= passing;
                if self.passing > 0 {
                    return;
                }
                continue;
            }
            let Some(&[kind, _, _, a, b, c, d]) =
                self.bytes[self.ready..].first_chunk::<FRAME_HEAD>()
            else {
                return;
            };
            let payload = u32::from_be_bytes([a, b, c, d]) as usize;
            let frame = FRAME_HEAD + payload + 1;
            if !matches!(kind, METHOD_FRAME | HEADER_FRAME) {
                self.passing = frame;
                continue;
            }
            if waiting < frame {
                return;
            }
            let start = self.ready + FRAME_HEAD;
            let end = start + payload;
            // A malformed frame is left to the client.
            let mut rest = Fields(&mut self.bytes[start..end]);
            let _ = match kind {
                METHOD_FRAME => {
                    self.version.read(rest.0);
                    sanitize_delivery(&mut rest)
                }
                _ => sanitize_properties(&mut rest),
            };
            self.ready += frame;
        }
    }
}

/// The kinds of a message's properties, from the highest flag down.
#[derive(Clone, Copy)]
enum Property {
    Text,
    Id,
    Table,
    Bytes(usize),
}

const PROPERTIES: [Property; 14] = [
    Property::Text,
    Property::Text,
    Property::Table,
    Property::Bytes(1),
    Property::Bytes(1),
    Property::Text,
    Property::Text,
    Property::Text,
    Property::Id,
    Property::Bytes(8),
    Property::Text,
    Property::Text,
    Property::Text,
    Property::Text,
];

fn sanitize_delivery(rest: &mut Fields<'_>) -> Option<()> {
    if *rest.bytes(DELIVER.len())? == DELIVER {
        let _consumer_tag = rest.short()?;
        let _delivery_tag_and_redelivered = rest.bytes(9)?;
        let (exchange, routing_key) = (rest.short()?, rest.short()?);
        sanitize_text(exchange);
        sanitize_text(routing_key);
    }
    Some(())
}

fn sanitize_properties(rest: &mut Fields<'_>) -> Option<()> {
    let _class_weight_and_size = rest.bytes(12)?;
    let flags = u16::from_be_bytes(<[u8; 2]>::try_from(&*rest.bytes(2)?).ok()?);
    for (index, property) in PROPERTIES.into_iter().enumerate() {
        if flags & (1 << (15 - index)) == 0 {
            continue;
        }
        match property {
            Property::Bytes(length) => {
                rest.bytes(length)?;
            }
            Property::Text => sanitize_text(rest.short()?),
            Property::Id => {
                let id = rest.short()?;
                // Repairing could merge two ids. Zeros are rejected as an id.
                if std::str::from_utf8(id).is_err() {
                    id.fill(0);
                }
            }
            Property::Table => {
                let table = rest.long()?;
                sanitize_values(&mut Fields(table), true)?;
            }
        }
    }
    Some(())
}

fn sanitize_text(text: &mut [u8]) {
    if std::str::from_utf8(text).is_err() {
        for byte in text.iter_mut().filter(|byte| !byte.is_ascii()) {
            *byte = b'?';
        }
    }
}

/// Walks a table or array and its nested values, without recursion.
fn sanitize_values<'a>(outer: &mut Fields<'a>, named: bool) -> Option<()> {
    let mut open: Vec<(Fields<'a>, bool)> = vec![(Fields(std::mem::take(&mut outer.0)), named)];
    while let Some((rest, named)) = open.last_mut() {
        if rest.0.is_empty() {
            open.pop();
            continue;
        }
        if *named {
            sanitize_text(rest.short()?);
        }
        let kind = rest.bytes(1)?;
        match kind[0] {
            b't' | b'b' | b'B' => drop(rest.bytes(1)?),
            b's' | b'U' | b'u' => drop(rest.bytes(2)?),
            b'I' | b'i' | b'f' => drop(rest.bytes(4)?),
            b'L' | b'l' | b'd' | b'T' => drop(rest.bytes(8)?),
            b'D' => drop(rest.bytes(5)?),
            b'S' | b'x' => drop(rest.long()?),
            b'V' => {}
            b'A' | b'F' => {
                let table = kind[0] == b'F';
                let inner = rest.long()?;
                if open.len() < MAX_DEPTH {
                    open.push((Fields(inner), table));
                } else {
                    // A byte array has the same form.
                    kind[0] = b'x';
                }
            }
            _ => return None,
        }
    }
    Some(())
}

struct Fields<'a>(&'a mut [u8]);

impl<'a> Fields<'a> {
    fn bytes(&mut self, length: usize) -> Option<&'a mut [u8]> {
        let (taken, rest) = std::mem::take(&mut self.0).split_at_mut_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn short(&mut self) -> Option<&'a mut [u8]> {
        let length = self.bytes(1)?[0];
        self.bytes(length.into())
    }

    fn long(&mut self) -> Option<&'a mut [u8]> {
        let length = u32::from_be_bytes(<[u8; 4]>::try_from(&*self.bytes(4)?).ok()?);
        self.bytes(usize::try_from(length).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::damage::damaged;
    use crate::brokers::rabbitmq::message;
    use inbox_core::Envelope;
    use lapin::message::Delivery;
    use lapin::protocol::basic::parse_properties;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    fn short(bytes: &[u8]) -> Vec<u8> {
        [&[bytes.len() as u8], bytes].concat()
    }

    fn long(bytes: &[u8]) -> Vec<u8> {
        [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
    }

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[kind, 0, 1][..], &long(payload), &[0xCE]].concat()
    }

    fn header(flags: u16, properties: &[u8]) -> Vec<u8> {
        [&[0; 12][..], &flags.to_be_bytes(), properties].concat()
    }

    fn through(bytes: &[u8], piece: usize) -> Vec<u8> {
        let mut frames = Frames::default();
        let mut out = Vec::new();
        for piece in bytes.chunks(piece) {
            frames.take(piece);
            let mut buffer = [0; 5];
            loop {
                match frames.read_into(&mut buffer) {
                    0 => break,
                    consumed => out.extend_from_slice(&buffer[..consumed]),
                }
            }
        }
        out
    }

    fn nested(levels: usize) -> Vec<u8> {
        (0..levels).fold(vec![b'V'], |inner, _| [&b"A"[..], &long(&inner)].concat())
    }

    fn table(name: &[u8], value: &[u8]) -> Vec<u8> {
        long(&[&short(name), value].concat())
    }

    #[test]
    fn harmless_frames_pass_through_unchanged() {
        let headers = table("grüße".as_bytes(), &nested(40));
        let ordinary = [
            frame(1, b"a method"),
            frame(
                2,
                &header(
                    1 << 13 | 1 << 7,
                    &[headers, short("Ü-1".as_bytes())].concat(),
                ),
            ),
            frame(3, &[0xCE, 2, 0, 255]),
            frame(3, b""),
            frame(8, b""),
            // Malformed headers are left to the client.
            frame(2, &header(1 << 13, b"\0\0\0\x09")),
            frame(2, b""),
            frame(2, &header(1 << 13, &table(b"n", b"?"))),
        ]
        .concat();
        for piece in [1, 2, 3, 7, 8, 100, 10_000] {
            assert_eq!(through(&ordinary, piece), ordinary, "{piece}");
        }
    }

    #[test]
    fn a_non_utf8_id_is_replaced_with_an_invalid_id() {
        let properties = [short(b"te\xffxt"), short(b"\xff\xfe1"), short(b"ty\xffpe")].concat();
        let sanitized = [short(b"te?xt"), short(b"\0\0\0"), short(b"ty?pe")].concat();
        let flags = 1 << 15 | 1 << 7 | 1 << 5;
        assert_eq!(
            through(&frame(2, &header(flags, &properties)), 4),
            frame(2, &header(flags, &sanitized))
        );
    }

    #[test]
    fn invalid_names_become_text_and_deeply_nested_values_become_bytes() {
        let consumed = frame(2, &header(1 << 13, &table(b"\xff", &nested(5_000))));
        let sanitized = through(&consumed, 1000);
        assert_eq!(sanitized.len(), consumed.len());
        let different: Vec<(u8, u8)> = consumed
            .iter()
            .zip(&sanitized)
            .filter(|(consumed, sanitized)| consumed != sanitized)
            .map(|(consumed, sanitized)| (*consumed, *sanitized))
            .collect();
        assert_eq!(different, [(0xFF, b'?'), (b'A', b'x')]);
    }

    /// Generates field values of every type, some nested more deeply than the client allows.
    fn values() -> impl Strategy<Value = Vec<u8>> {
        let tagged = |kind: u8, value: &[u8]| [&[kind], value].concat();
        let sizes = select(&[
            ("V", 0),
            ("tbB", 1),
            ("sUu", 2),
            ("Iif", 4),
            ("D", 5),
            ("LldT", 8),
        ]);
        let fixed =
            sizes.prop_flat_map(|(kinds, size)| (select(kinds.as_bytes()), vec(any::<u8>(), size)));
        let leaf = prop_oneof![
            20 => fixed.prop_map(move |(kind, value)| tagged(kind, &value)),
            5 => (select(b"Sx"), text()).prop_map(move |(kind, text)| tagged(kind, &long(&text))),
            1 => Just(nested(2_000)),
        ];
        leaf.prop_recursive(3, 12, 4, move |inner| {
            prop_oneof![
                vec(inner.clone(), 0..4)
                    .prop_map(move |values| tagged(b'A', &long(&values.concat()))),
                (text(), inner).prop_map(move |(name, value)| tagged(b'F', &table(&name, &value))),
            ]
        })
    }

    fn text() -> impl Strategy<Value = Vec<u8>> {
        vec(any::<u8>(), 0..4)
    }

    /// Generates well-formed headers with any subset of the properties.
    fn headers() -> impl Strategy<Value = Vec<u8>> {
        (any::<u16>(), text(), values(), any::<[u8; 8]>()).prop_map(
            |(flags, text, value, number)| {
                let present = (0..)
                    .zip(PROPERTIES)
                    .filter(|(index, _)| flags & (0x8000_u16 >> index) != 0);
                let properties = present.flat_map(|(_, property)| match property {
                    Property::Text | Property::Id => short(&text),
                    Property::Table => table(&text, &value),
                    Property::Bytes(length) => number[..length].to_vec(),
                });
                header(flags, &Vec::from_iter(properties))
            },
        )
    }

    /// Passes a header through the sanitizer, the client's parser and the adapter.
    fn received(header: &[u8], piece: usize) -> Option<Envelope> {
        let sanitized = through(&frame(HEADER_FRAME, header), piece);
        assert_eq!(sanitized.len(), FRAME_HEAD + header.len() + 1);
        let properties = sanitized.get(FRAME_HEAD + 12..sanitized.len() - 1)?;
        let mut delivery = Delivery::mock(1, "".into(), "".into(), false, Vec::new());
        delivery.properties = parse_properties(properties).ok()?.1;
        Some(message::envelope(delivery))
    }

    proptest! {
        #[test]
        fn any_header_that_the_broker_accepts_reaches_the_inbox(header in headers(), piece in 1..100_usize) {
            prop_assert!(received(&header, piece).is_some());
        }

        #[test]
        fn any_damaged_header_is_read_or_rejected(header in damaged(headers()), piece in 1..100_usize) {
            received(&header, piece);
        }

        #[test]
        fn any_declared_length_reserves_no_memory(
            stream in damaged(vec((1..4_u8).prop_map(|kind| frame(kind, b"12")), 1..4).prop_map(|all| all.concat())),
            piece in 1..20_usize,
        ) {
            let mut frames = Frames::default();
            frames.take(&stream);
            prop_assert!(frames.bytes.capacity() <= 2 * stream.len() + 8);
            prop_assert_eq!(through(&stream, piece), &frames.bytes[..frames.ready]);
        }
    }
}
