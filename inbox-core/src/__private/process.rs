//! The link from a generated `name::process` to the runtime, which a library of handlers does not depend on.

use std::ops::Deref;

/// An inbox that can run one of its handlers for a message.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot process messages",
    label = "expected an `Inbox` or a `Processor`",
    note = "pass the inbox with which the handler is registered, or its `processor()`"
)]
pub trait ProcessOne {
    /// The runtime's `ProcessRequest`.
    type Request;

    /// The future of the outcome. It does nothing until it is polled.
    type Processing;

    /// Runs the handler whose companion type is `Named`.
    fn process_one<Named: 'static>(&self, request: Self::Request) -> Self::Processing;
}

/// A generic parameter gets no deref coercion, so this lets callers pass an `&Arc<Inbox>`.
#[diagnostic::do_not_recommend]
impl<P: Deref<Target: ProcessOne>> ProcessOne for P {
    type Request = <P::Target as ProcessOne>::Request;
    type Processing = <P::Target as ProcessOne>::Processing;

    fn process_one<Named: 'static>(&self, request: Self::Request) -> Self::Processing {
        P::Target::process_one::<Named>(self, request)
    }
}
