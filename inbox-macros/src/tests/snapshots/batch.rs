/* #[inbox_handler(consumer = "billing", order_by = "key", batch(max = 500, linger = "5ms"))]
async fn post(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>, State(rates): State<Rates>) -> Outcome { Ok(()) } */

#[doc(hidden)]
#[allow(non_camel_case_types)]
#[non_exhaustive]
struct post {}
impl post {
    /// Returns the handler, to pass to the builder's `register` method.
    pub fn handler() -> ::inbox_core::__private::HandlerFn<
        <Tx<Postgres> as ::inbox_core::__private::HandlerTx>::Db,
    > {
        <Tx<
            Postgres,
        > as ::inbox_core::__private::HandlerTx>::handler(
            ::inbox_core::__private::HandlerSpec::of::<Self>("billing")
                .order_by(const { &::inbox_core::__private::Place::KeyProperty })
                .batch(
                    ::inbox_core::__private::BatchLimits::new(500usize)
                        .linger(::core::time::Duration::from_millis(5u64)),
                ),
            &[<State<Rates> as ::inbox_core::__private::FromBatch>::requirements],
            |__incoming, __tx| ::inbox_core::__private::run(
                ::inbox_core::__private::begin_batch_1(
                    __incoming,
                    __tx,
                    <Batch<
                        OrderPlaced,
                    > as ::inbox_core::__private::DecodeBatch>::decode_all,
                    <State<Rates> as ::inbox_core::__private::FromBatch>::from_batch,
                    post,
                ),
                <Outcome as ::inbox_core::__private::HandlerOutcome>::into_outcome,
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
