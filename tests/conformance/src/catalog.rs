//! The list of cases, from which both the enum and each adapter's tests are generated.

/// Passes the list to another macro: the arguments in brackets, then two groups of `Variant test_name "description";`.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_cases {
    ([$($then:tt)+] $($arguments:tt)*) => {
        $($then)+! { [$($arguments)*]
            quick {
                Unchanged what_is_published_arrives_unchanged
                    "The payload, headers, type and id arrive unchanged.";
                Unsettled what_was_not_settled_comes_again
                    "Only an ack removes a message. The next assignment receives the unsettled messages.";
                AnyOrder acks_in_any_order_settle_what_they_name
                    "Single and batched acks, in any order, settle only their own deliveries.";
                SettledOnce a_delivery_is_settled_once
                    "Settling a token twice, or a token that was never issued, affects no other delivery.";
                StaleTokens tokens_of_an_ended_assignment_settle_nothing_in_the_next
                    "The tokens of an ended assignment settle nothing in the next one.";
                Nacked what_is_handed_back_comes_again
                    "A nacked message is redelivered.";
                Delayed what_is_handed_back_with_a_delay_comes_again_after_it
                    "A message that is nacked with a delay is redelivered after it, without blocking others.";
                Counted deliveries_are_counted
                    "The broker's count of earlier deliveries starts at 0 and increases with each delivery.";
                Prefetch no_more_than_the_prefetch_is_unsettled
                    "An assignment delivers up to its prefetch, and then one more message per settled delivery.";
                DroppedWaits a_dropped_wait_for_a_delivery_loses_none
                    "`Deliveries::next` is cancel safe.";
                Stopped what_was_taken_before_a_stop_can_still_be_settled
                    "`Deliveries::stop` ends new deliveries, but earlier ones can still be settled.";
                AckAfterCommit an_ack_comes_after_the_commit
                    "Each message is settled once, after its commit.";
                LostAck a_lost_ack_bills_once
                    "An ack that is lost with its connection causes a redelivery, which is skipped as a duplicate.";
                Killed a_process_killed_at_each_fail_point_bills_once
                    "Each message takes effect once when a process is killed with SIGKILL at each fail point.";
                Retried a_failed_message_is_tried_again_while_others_pass
                    "A failed message is retried after a delay, while later messages complete.";
                Poison poison_among_good_messages_becomes_a_dead_letter
                    "Messages that always fail are dead-lettered and acked, and the others are processed.";
                BackPressure a_busy_inbox_takes_no_more_than_its_prefetch
                    "An inbox with slow handlers receives no more messages than its prefetch.";
                GracefulShutdown a_shutdown_with_grace_finishes_what_runs
                    "A graceful shutdown finishes and acks running handlers, and nacks the other messages.";
                ImmediateShutdown a_shutdown_without_grace_loses_nothing
                    "A shutdown with a zero timeout rolls back running handlers and loses no message.";
                Cut acks_for_a_cut_connection_are_void
                    "A message takes effect once when the connection breaks while its handler runs.";
                FanOut every_consumer_bills_once
                    "A delivery for two consumers, one of which fails at first, is acked once both have finished.";
                OddIds odd_ids_are_kept_apart_and_missing_ones_bill_nothing
                    "Ids are compared as bytes. A message without one is dead-lettered, or rejected if its sender \
                     waits.";
            }
            slow {
                Lease what_is_in_flight_is_kept_beyond_its_lease
                    "The adapter extends the leases of unsettled deliveries until their assignment is dropped.";
                SuddenEnd a_sudden_end_at_each_fail_point_bills_once
                    "Each message takes effect once when the inbox's tasks are dropped at each fail point.";
                Processes processes_share_a_queue_while_one_dies
                    "Two processes share a queue. One is killed, and another one joins.";
                FourProcesses four_processes_share_a_queue_while_one_dies
                    "Four processes share a queue while one is replaced, and each handles part of the load.";
                Window what_takes_longer_than_the_settle_window_bills_once
                    "A message takes effect once when the broker revokes its delivery while the handler runs.";
                Restart after_a_restart_of_the_broker_the_inbox_goes_on
                    "The inbox recovers after the broker is stopped and restarted.";
                Crash after_a_crash_of_the_broker_the_inbox_goes_on
                    "The inbox recovers after the broker is killed and restarted.";
                Paused a_source_is_opened_again_after_a_pause
                    "Pausing a consumer stops its source, and resuming it opens the same source again.";
                TwoInboxes two_inboxes_share_a_queue
                    "Two inboxes consume one queue that contains duplicates.";
                TenThousand ten_thousand_messages_with_duplicates_bill_each_once
                    "Each message takes effect once in a backlog of 10,000, of which 30% are duplicates.";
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
