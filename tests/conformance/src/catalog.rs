//! The list of cases, from which both the enum and each adapter's tests are generated.

/// Passes the list to another macro: the arguments in brackets, then two groups of `Variant test_name "description";`.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_cases {
    ([$($then:tt)+] $($arguments:tt)*) => {
        $($then)+! { [$($arguments)*]
            quick {
                Unchanged published_messages_arrive_unchanged
                    "The payload, headers, type and id arrive unchanged.";
                Unsettled unsettled_messages_are_redelivered
                    "Only an ack removes a message. The next assignment receives the unsettled messages.";
                AnyOrder acks_in_any_order_settle_only_their_own_deliveries
                    "Single and batched acks, in any order, settle only their own deliveries.";
                SettledOnce a_delivery_is_settled_once
                    "Settling a token twice, or a token that was never issued, affects no other delivery.";
                StaleTokens stale_tokens_settle_nothing_in_the_next_assignment
                    "The tokens of an ended assignment settle nothing in the next one.";
                Nacked a_nacked_message_is_redelivered
                    "A nacked message is redelivered.";
                Delayed a_message_nacked_with_a_delay_is_redelivered_after_the_delay
                    "A message that is nacked with a delay is redelivered after it, without blocking others.";
                Counted deliveries_are_counted
                    "The broker's count of earlier deliveries starts at 0 and increases with each delivery.";
                BrokerIds each_stored_copy_keeps_its_own_broker_id
                    "Equal messages have different broker ids, which neither a nack nor a new assignment changes.";
                Depth the_queue_depth_counts_waiting_messages
                    "A source counts all but delayed messages, even while it is closed or its prefetch is full.";
                Prefetch unsettled_deliveries_never_exceed_the_prefetch
                    "An assignment delivers up to its prefetch, and then one more message per settled delivery.";
                DroppedWaits waiting_for_a_delivery_is_cancel_safe
                    "`Deliveries::next` is cancel safe.";
                Stopped deliveries_received_before_a_stop_can_still_be_settled
                    "`Deliveries::stop` ends new deliveries, but earlier ones can still be settled.";
                AckAfterCommit a_message_is_acked_after_its_commit
                    "Each message is settled once, after its commit.";
                LostAck a_message_takes_effect_once_when_its_ack_is_lost
                    "An ack that is lost with its connection causes a redelivery, which is skipped as a duplicate.";
                Killed a_message_takes_effect_once_when_the_process_is_killed_at_each_fail_point
                    "Each message takes effect once when a process is killed with SIGKILL at each fail point.";
                Retried a_failed_message_is_retried_without_blocking_others
                    "A failed message is retried after a delay, while later messages complete.";
                Ordered a_key_keeps_its_order_through_each_kind_of_retry
                    "An inline key keeps its order through errors, delays, conflicts and lost database connections.";
                Handover a_key_keeps_its_order_when_another_inbox_takes_over
                    "An inline key keeps its order if the inbox stops while a message waits in memory or is parked.";
                Poison poison_messages_are_dead_lettered_and_others_are_processed
                    "Messages that always fail are dead-lettered and acked, and the others are processed.";
                BackPressure a_busy_inbox_receives_no_more_than_its_prefetch
                    "An inbox with slow handlers receives no more messages than its prefetch.";
                GracefulShutdown a_graceful_shutdown_finishes_running_handlers
                    "A graceful shutdown finishes and acks running handlers, and nacks the other messages.";
                ImmediateShutdown a_shutdown_with_a_zero_timeout_loses_no_message
                    "A shutdown with a zero timeout rolls back running handlers and loses no message.";
                Cut a_message_takes_effect_once_when_the_connection_breaks
                    "A message takes effect once when the connection breaks while its handler runs.";
                FanOut a_message_takes_effect_once_for_each_consumer
                    "A delivery for two consumers, one of which fails at first, is acked once both have finished.";
                OddIds ids_are_compared_as_bytes_and_messages_without_one_are_not_processed
                    "Ids are compared as bytes. A message without one is dead-lettered, or rejected if its sender \
                     waits.";
                Missed messages_deleted_unread_raise_one_alert_until_it_is_cleared
                    "Messages that the broker deleted unread raise one alert, and a new loss raises it again.";
                MissedPending messages_deleted_while_pending_raise_the_alert
                    "Messages that the broker deleted after a delivery, but before an ack, raise the alert.";
                History a_source_without_a_position_reports_old_history
                    "A source reports old messages at which it would start, but only while it has no position.";
            }
            slow {
                Overtaken a_slow_reader_reports_a_gap_only_if_it_missed_messages
                    "A source reports the messages that are deleted ahead of an assignment, but none that it read.";
                MissedIdle messages_deleted_ahead_of_an_idle_consumer_raise_the_alert
                    "A burst that the broker deletes before a waiting consumer has read it raises the alert.";
                MissedPaused messages_deleted_during_a_pause_raise_the_alert_before_it_ends
                    "Messages that the broker deletes during a pause raise the alert then, and not again afterward.";
                Lease leases_of_unsettled_deliveries_are_extended
                    "The adapter extends the leases of unsettled deliveries until their assignment is dropped.";
                SuddenEnd a_message_takes_effect_once_despite_a_sudden_end_at_each_fail_point
                    "Each message takes effect once when the inbox's tasks are dropped at each fail point.";
                Processes processes_share_a_queue_while_one_dies
                    "Two processes share a queue. One is killed, and another one joins.";
                FourProcesses four_processes_share_a_queue_while_one_dies
                    "Four processes share a queue while one is replaced, and each handles part of the load.";
                Window a_message_takes_effect_once_when_its_delivery_is_revoked
                    "A message takes effect once when the broker revokes its delivery while the handler runs.";
                Restart the_inbox_recovers_after_a_broker_restart
                    "The inbox recovers after the broker is stopped and restarted.";
                Crash the_inbox_recovers_after_a_broker_crash
                    "The inbox recovers after the broker is killed and restarted.";
                Paused a_source_is_reopened_after_a_pause
                    "Pausing a consumer stops its source, and resuming it opens the same source again.";
                TwoInboxes two_inboxes_share_a_queue
                    "Two inboxes consume one queue that contains duplicates.";
                Backlog each_message_of_a_backlog_with_duplicates_takes_effect_once
                    "Each message takes effect once in a backlog of 2,000, of which 30% are duplicates.";
            }
        }
    };
}

/// Generates one test per [`Case`](crate::Case) for a type that implements [`Rig`](crate::Rig).
///
/// Call it at most once per module. Cases that restart the broker, wait for a deadline, or run many inboxes or messages
/// are placed in a submodule named `slow`. Skip them with `cargo test -- --skip slow::`.
///
/// The macro generates two more tests:
///
/// - `which_cases_apply` prints each case to standard error, with the reason if it does not apply.
/// - `consumer_process` is the entry point for the child processes that some cases start.
///
/// See the [crate documentation](crate) for an example.
#[macro_export]
macro_rules! suite {
    ($rig:ty) => {
        $crate::__conformance_cases! { [$crate::__conformance_tests] $rig }

        /// Lists the cases, with the reason for each one that does not apply.
        #[test]
        fn which_cases_apply() {
            $crate::list_cases::<$rig>();
        }

        /// The entry point for child processes. It does nothing in a normal test run.
        #[test]
        fn consumer_process() {
            $crate::consumer_process::<$rig>();
        }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_tests {
    ([$rig:ty] quick { $($quick:tt)+ } slow { $($slow:tt)+ }) => {
        type SuiteRig = $rig;
        const SUITE_MODULE: &str = module_path!();

        $crate::__conformance_tests! { $($quick)+ }

        mod slow {
            use super::{SUITE_MODULE, SuiteRig};

            $crate::__conformance_tests! { $($slow)+ }
        }
    };
    ($($case:ident $name:ident $doc:literal;)+) => {
        $(
            #[test]
            fn $name() {
                $crate::test::<SuiteRig>(
                    $crate::Case::$case,
                    SUITE_MODULE,
                );
            }
        )+
    };
}

/// Generates the `Case` enum from the list.
macro_rules! case_enum {
    ([] quick { $($quick:tt)+ } slow { $($slow:tt)+ }) => {
        case_enum! { $($quick)+ $($slow)+ }
    };
    ($($case:ident $name:ident $doc:literal;)+) => {
        /// A test case in the conformance suite.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Case {
            $(#[doc = $doc] $case,)+
        }

        impl Case {
            /// All cases.
            pub const ALL: &[Self] = &[$(Self::$case),+];

            /// Returns the name of the case's generated test.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$case => stringify!($name),)+
                }
            }
        }
    };
}

__conformance_cases! { [case_enum] }
