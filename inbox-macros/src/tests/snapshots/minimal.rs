/* #[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), BillingError> { Ok(()) } */

#[doc(hidden)]
#[allow(non_camel_case_types)]
#[non_exhaustive]
struct charge {}
impl charge {
    /// Returns the handler, to pass to the builder's `register` method.
    pub fn handler() -> ::inbox_core::__private::HandlerFn<
        <Tx<Postgres> as ::inbox_core::__private::HandlerTx>::Db,
    > {
        <Tx<
            Postgres,
        > as ::inbox_core::__private::HandlerTx>::handler(
            ::inbox_core::__private::HandlerSpec::of::<Self>("billing"),
            &[],
            |__incoming, __tx| ::inbox_core::__private::run(
                ::inbox_core::__private::begin_0(
                    __incoming,
                    __tx,
                    <OrderPlaced as ::inbox_core::__private::Message>::decode,
                    charge,
                ),
                <Result<
                    (),
                    BillingError,
                > as ::inbox_core::__private::HandlerOutcome>::into_outcome,
            ),
        )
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
