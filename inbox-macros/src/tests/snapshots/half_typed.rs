/* #[inbox_handler(consumer = "billing")]
pub async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), BillingError> { order. ; tx. } */

#[doc(hidden)]
#[allow(non_camel_case_types)]
#[non_exhaustive]
pub struct charge {}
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
}
