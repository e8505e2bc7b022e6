/* #[inbox_handler(consumer = "billing")]
pub async fn charge(order: OrderPlaced, tx: &mut ) -> Result<(), BillingError> { order. } */

#[doc(hidden)]
#[allow(non_camel_case_types)]
#[non_exhaustive]
pub struct charge {}
impl charge {
    #[doc(hidden)]
    pub fn handler() -> ::inbox_core::__private::Rejected {
        ::inbox_core::__private::Rejected::new()
    }
    /// Runs this handler for one message, unless it is a duplicate, and returns the outcome.
    ///
    /// Other consumers do not run, so use `Inbox::process` in a consumer loop. Returns an error and writes nothing
    /// if the handler is unregistered or stored, or if its `on` or `from` does not match.
    pub fn process<
        P: ::inbox_core::__private::ProcessOne,
        R: ::core::convert::Into<<P as ::inbox_core::__private::ProcessOne>::Request>,
    >(
        __processor: &P,
        __request: R,
    ) -> <P as ::inbox_core::__private::ProcessOne>::Processing {
        __processor.process_one::<Self>(__request.into())
    }
}
