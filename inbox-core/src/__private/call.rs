//! The code that generated handlers call, with one function per number of extractors.
//!
//! Keeping it here reduces each expansion to a single expression, so the compiler has no extra block, coroutine or
//! branch to check for every handler.

use std::future::{Future, ready};

use futures_util::FutureExt as _;

use crate::handler::function::HandlerFuture;
use crate::handler::incoming::Incoming;
use crate::handler::outcome::{CallError, DecodeError, ExtractError};

/// The result of a handler call, as the runtime receives it.
pub type Called = Result<(), CallError>;

macro_rules! begins {
    ($($name:ident, $batch:ident($($extractor:ident: $Extractor:ident),*);)*) => {$(
        /// Decodes the message, runs the extractors in order and calls the handler. Stops at the first error.
        #[allow(clippy::too_many_arguments)]
        pub fn $name<Transaction, Message, $($Extractor,)* Running>(
            incoming: &[Incoming<'_>],
            tx: Transaction,
            decode: fn(&Incoming<'_>) -> Result<Message, DecodeError>,
            $($extractor: fn(&Incoming<'_>) -> Result<$Extractor, ExtractError>,)*
            handler: impl FnOnce(Message, Transaction, $($Extractor),*) -> Running,
        ) -> Result<Running, CallError> {
            let single = single(incoming)?;
            let message = decode(single)?;
            $(let $extractor = $extractor(single)?;)*
            Ok(handler(message, tx, $($extractor),*))
        }

        /// Decodes the batch, runs the extractors in order and calls the handler. Stops at the first error.
        #[allow(clippy::too_many_arguments)]
        pub fn $batch<'a, Transaction: ?Sized, Messages, $($Extractor,)* Running>(
            incoming: &[Incoming<'_>],
            tx: &'a mut Transaction,
            decode: fn(&[Incoming<'_>]) -> Result<Messages, CallError>,
            $($extractor: fn(&[Incoming<'_>]) -> Result<$Extractor, ExtractError>,)*
            handler: impl FnOnce(Messages, &'a mut Transaction, $($Extractor),*) -> Running,
        ) -> Result<Running, CallError> {
            let messages = decode(incoming)?;
            $(let $extractor = $extractor(incoming)?;)*
            Ok(handler(messages, tx, $($extractor),*))
        }
    )*};
}

begins! {
    begin_0, begin_batch_0();
    begin_1, begin_batch_1(a: A);
    begin_2, begin_batch_2(a: A, b: B);
    begin_3, begin_batch_3(a: A, b: B, c: C);
    begin_4, begin_batch_4(a: A, b: B, c: C, d: D);
    begin_5, begin_batch_5(a: A, b: B, c: C, d: D, e: E);
    begin_6, begin_batch_6(a: A, b: B, c: C, d: D, e: E, f: F);
    begin_7, begin_batch_7(a: A, b: B, c: C, d: D, e: E, f: F, g: G);
    begin_8, begin_batch_8(a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H);
    begin_9, begin_batch_9(a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H, i: I);
    begin_10, begin_batch_10(a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H, i: I, j: J);
    begin_11, begin_batch_11(a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H, i: I, j: J, k: K);
    begin_12, begin_batch_12(a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H, i: I, j: J, k: K, l: L);
    begin_13, begin_batch_13(a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H, i: I, j: J, k: K, l: L, m: M);
    begin_14, begin_batch_14(a: A, b: B, c: C, d: D, e: E, f: F, g: G, h: H, i: I, j: J, k: K, l: L, m: M, n: N);
}

/// Boxes the handler's future, or the error that kept it from starting.
///
/// This is a separate function because the compiler quotes it when a handler is not `Send`.
pub fn run<'a, Running, Returned>(
    begun: Result<Running, CallError>,
    outcome: fn(Returned) -> Called,
) -> HandlerFuture<'a>
where
    Running: Future<Output = Returned> + Send + 'a,
    Returned: 'a,
{
    match begun {
        Ok(running) => Box::pin(running.map(outcome)),
        Err(error) => Box::pin(ready(Err(error))),
    }
}

/// Returns the only message. The runtime always passes exactly one to a handler that does not take batches.
fn single<'a, 'm>(incoming: &'a [Incoming<'m>]) -> Result<&'a Incoming<'m>, CallError> {
    match incoming {
        [one] => Ok(one),
        other => {
            let count = other.len();
            Err(ExtractError::misconfigured(format!(
                "a handler without `batch` was given {count} messages"
            ))
            .into())
        }
    }
}
