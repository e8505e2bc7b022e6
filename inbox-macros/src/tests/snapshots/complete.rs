/* #[deprecated]
#[inbox_handler(
    consumer = "billing", on = ["OrderPlaced", "OrderChanged"], from = "orders", id = "header:x-event-id",
    timeout = "2m", max_attempts = 3, retry(first_delay = "200ms", max_delay = "5m"), isolation = "serializable",
    order_by = "payload:/account", messages_per_transaction = 16, mode = "stored", after_dead_letter = "continue",
    not_before = "header:x-due", created_at = "id", crate = crate::facade
)]
#[cfg(unix)]
#[cfg_attr(feature = "a", inline, cfg(feature = "b"))]
#[expect(unused_parens, reason = "an example")]
#[cfg_attr(unix, inline, allow(clippy::too_many_arguments))]
pub(crate) async fn r#move(
    OrderPlaced { id }: OrderPlaced, tx: &mut Tx<Postgres>, State(rates): State<Rates>, Attempt(n): Attempt<'_>,
) -> Outcome { Ok(()) } */

#[cfg(unix)]
#[cfg_attr(feature = "a", cfg(feature = "b"))]
#[doc(hidden)]
#[allow(non_camel_case_types)]
#[non_exhaustive]
pub(crate) struct r#move {}
#[cfg(unix)]
#[cfg_attr(feature = "a", cfg(feature = "b"))]
const _: () = {
    mod __inbox {
        pub(super) use crate::facade::__private;
    }
    #[allow(unused_parens, reason = "an example")]
    #[cfg_attr(unix, allow(clippy::too_many_arguments))]
    #[allow(deprecated)]
    #[allow(unused_qualifications)]
    impl r#move {
        /// Returns the handler, to pass to the builder's `register` method.
        pub fn handler() -> __inbox::__private::HandlerFn<
            <Tx<Postgres> as __inbox::__private::HandlerTx>::Db,
        > {
            <Tx<
                Postgres,
            > as __inbox::__private::HandlerTx>::handler(
                __inbox::__private::HandlerSpec::of::<Self>("billing")
                    .on(&["OrderPlaced", "OrderChanged"])
                    .from(&["orders"])
                    .id(const { &__inbox::__private::Place::header("x-event-id") })
                    .created_at(const { &__inbox::__private::Place::TimeInId })
                    .timeout(::core::time::Duration::from_millis(120000u64))
                    .max_attempts(3u32)
                    .retry(
                        __inbox::__private::RetryDelays::new()
                            .first_delay(::core::time::Duration::from_millis(200u64))
                            .max_delay(::core::time::Duration::from_millis(300000u64)),
                    )
                    .isolation(__inbox::__private::Isolation::Serializable)
                    .order_by(const { &__inbox::__private::Place::payload("/account") })
                    .messages_per_transaction(16)
                    .mode(__inbox::__private::Mode::Stored)
                    .after_dead_letter(__inbox::__private::AfterDeadLetter::Continue)
                    .not_before(const { &__inbox::__private::Place::header("x-due") }),
                &[
                    <State<Rates> as __inbox::__private::FromDelivery>::requirements,
                    <Attempt<'_> as __inbox::__private::FromDelivery>::requirements,
                ],
                |__incoming, __tx| __inbox::__private::run(
                    __inbox::__private::begin_2(
                        __incoming,
                        __tx,
                        <OrderPlaced as __inbox::__private::Message>::decode,
                        <State<
                            Rates,
                        > as __inbox::__private::FromDelivery>::from_delivery,
                        <Attempt<'_> as __inbox::__private::FromDelivery>::from_delivery,
                        r#move,
                    ),
                    <Outcome as __inbox::__private::HandlerOutcome>::into_outcome,
                ),
            )
        }
        /// Runs this handler for one message, unless it is a duplicate, and returns the outcome.
        ///
        /// Other consumers do not run, so use `Inbox::process` in a consumer loop. Returns an error and writes nothing
        /// if the handler is unregistered or stored, or if its `on` or `from` does not match.
        pub fn process<
            P: __inbox::__private::ProcessOne,
            R: ::core::convert::Into<<P as __inbox::__private::ProcessOne>::Request>,
        >(
            __processor: &P,
            __request: R,
        ) -> <P as __inbox::__private::ProcessOne>::Processing {
            __processor.process_one::<Self>(__request.into())
        }
    }
};
