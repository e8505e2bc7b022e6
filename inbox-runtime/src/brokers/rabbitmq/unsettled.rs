//! Tracks a channel's unsettled deliveries, and plans the frames that settle them.

use std::collections::BTreeMap;

use inbox_core::adapter::{Disposition, SettleToken};

/// The unsettled deliveries of one channel.
///
/// Tokens and delivery tags both increase, so they sort alike.
#[derive(Default)]
pub(super) struct Unsettled {
    /// Maps token numbers to delivery tags.
    tags: BTreeMap<u64, u64>,
}

/// A frame, and the dispositions that it carries out.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Planned {
    pub(super) frame: Frame,
    /// Indices into the call's dispositions.
    pub(super) dispositions: Vec<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Frame {
    Ack {
        tag: u64,
        /// Also acks all earlier unsettled tags.
        multiple: bool,
    },
    Nack {
        tag: u64,
    },
}

impl Unsettled {
    pub(super) fn insert(&mut self, number: u64, tag: u64) {
        self.tags.insert(number, tag);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tags.is_empty()
    }

    /// Removes the settled deliveries and returns their frames, which must be sent in order and before those of later
    /// calls. Revoked tokens get no frame.
    ///
    /// A multiple ack settles all earlier tags, and closes the channel if its own tag is already settled. It is
    /// therefore used only for a prefix of the unsettled deliveries that this call acks entirely.
    pub(super) fn settle(&mut self, dispositions: &[(SettleToken, Disposition)]) -> Vec<Planned> {
        let mut planned = Vec::new();
        let mut acked = BTreeMap::new();
        for (index, (token, disposition)) in dispositions.iter().enumerate() {
            let number = token.number();
            if *disposition == Disposition::Ack {
                acked.entry(number).or_insert(index);
            } else if let Some(tag) = self.tags.remove(&number) {
                planned.push(Planned {
                    frame: Frame::Nack { tag },
                    dispositions: vec![index],
                });
            }
        }
        acked.retain(|number, _| self.tags.contains_key(number));

        let both = self.tags.keys().zip(acked.keys());
        let prefix = both.take_while(|(first, acked)| first == acked).count();
        let mut together = Vec::with_capacity(prefix);
        for (nth, (number, index)) in acked.into_iter().enumerate() {
            let Some(tag) = self.tags.remove(&number) else {
                continue;
            };
            together.push(index);
            if nth + 1 >= prefix {
                let multiple = together.len() > 1;
                planned.push(Planned {
                    frame: Frame::Ack { tag, multiple },
                    dispositions: std::mem::take(&mut together),
                });
            }
        }
        planned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NACK: Disposition = Disposition::Nack { delay: None };

    fn call(dispositions: &[(u64, Disposition)]) -> Vec<(SettleToken, Disposition)> {
        let dispositions = dispositions.iter();
        dispositions
            .map(|(number, disposition)| (SettleToken::new(*number), *disposition))
            .collect()
    }

    fn acks(numbers: impl IntoIterator<Item = u64>) -> Vec<(SettleToken, Disposition)> {
        let numbers = numbers.into_iter();
        numbers
            .map(|number| (SettleToken::new(number), Disposition::Ack))
            .collect()
    }

    /// Tags start at 1, and their tokens at 101.
    fn delivered(count: u64) -> Unsettled {
        let mut unsettled = Unsettled::default();
        for tag in 1..=count {
            unsettled.insert(100 + tag, tag);
        }
        unsettled
    }

    fn frames(planned: &[Planned]) -> Vec<Frame> {
        planned.iter().map(|planned| planned.frame).collect()
    }

    const fn ack(tag: u64) -> Frame {
        Frame::Ack {
            tag,
            multiple: false,
        }
    }

    const fn ack_up_to(tag: u64) -> Frame {
        Frame::Ack {
            tag,
            multiple: true,
        }
    }

    #[test]
    fn all_that_was_delivered_is_acked_in_one_frame() {
        let mut unsettled = delivered(100);
        let planned = unsettled.settle(&acks((101..=200).rev()));
        assert_eq!(frames(&planned), [ack_up_to(100)]);
        assert_eq!(planned[0].dispositions, (0..100).rev().collect::<Vec<_>>());
    }

    #[test]
    fn a_multiple_ack_stops_before_an_in_flight_delivery() {
        let mut unsettled = delivered(6);
        let planned = unsettled.settle(&acks([101, 102, 104, 105]));
        assert_eq!(frames(&planned), [ack_up_to(2), ack(4), ack(5)]);
        assert_eq!(frames(&unsettled.settle(&acks([106]))), [ack(6)]);
        assert_eq!(frames(&unsettled.settle(&acks([103]))), [ack(3)]);
    }

    #[test]
    fn a_multiple_ack_spans_settled_tags_but_never_ends_on_one() {
        let mut unsettled = delivered(6);
        assert_eq!(
            frames(&unsettled.settle(&acks([102, 104]))),
            [ack(2), ack(4)]
        );
        assert_eq!(frames(&unsettled.settle(&acks([101, 103]))), [ack_up_to(3)]);
        assert_eq!(frames(&unsettled.settle(&acks([105, 106]))), [ack_up_to(6)]);
    }

    #[test]
    fn nacks_are_sent_before_acks() {
        let mut unsettled = delivered(3);
        let planned = unsettled.settle(&call(&[
            (101, Disposition::Ack),
            (102, NACK),
            (103, Disposition::Ack),
        ]));
        assert_eq!(frames(&planned), [Frame::Nack { tag: 2 }, ack_up_to(3)]);
        assert_eq!(planned[1].dispositions, [0, 2]);
    }

    #[test]
    fn a_revoked_token_sends_nothing() {
        let mut unsettled = delivered(2);
        assert_eq!(unsettled.settle(&acks([7, 103])), []);
        let planned = unsettled.settle(&call(&[
            (101, Disposition::Ack),
            (101, Disposition::Ack),
            (7, NACK),
            (101, NACK),
        ]));
        assert_eq!(frames(&planned), [Frame::Nack { tag: 1 }]);
        assert_eq!(
            planned[0].dispositions,
            [3],
            "only one of them is carried out"
        );
        assert_eq!(unsettled.settle(&acks([101])), []);
    }

    /// A model of the server, where an unknown tag closes the channel.
    #[derive(Default)]
    struct Server {
        unacked: Vec<u64>,
    }

    impl Server {
        /// Returns the deliveries that the frame settled.
        fn take(&mut self, frame: Frame) -> Vec<u64> {
            let (tag, multiple) = match frame {
                Frame::Ack { tag, multiple } => (tag, multiple),
                Frame::Nack { tag } => (tag, false),
            };
            let index = self.unacked.iter().position(|unacked| *unacked == tag);
            let index = index.unwrap_or_else(|| panic!("406: unknown delivery tag {tag}"));
            let first = if multiple { 0 } else { index };
            self.unacked.drain(first..=index).collect()
        }
    }

    #[test]
    fn exactly_the_finished_deliveries_are_settled_in_any_completion_order() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut unsettled = Unsettled::default();
            let mut server = Server::default();
            let (mut tag, mut number) = (0, random.u64(..1_000));
            let mut in_flight: Vec<(u64, u64)> = Vec::new();
            for step in 0.. {
                let delivering = step < 60;
                if !delivering && in_flight.is_empty() {
                    break;
                }
                for _ in 0..random.usize(0..12) {
                    if delivering {
                        tag += 1;
                        // Other channels take numbers too.
                        number += random.u64(1..4);
                        unsettled.insert(number, tag);
                        server.unacked.push(tag);
                        in_flight.push((number, tag));
                    }
                }
                // Finish either the oldest deliveries, as is typical, or random ones.
                if random.bool() {
                    random.shuffle(&mut in_flight);
                } else {
                    in_flight.sort_unstable();
                }
                let ended = random.usize(0..=in_flight.len().min(20));
                let ended: Vec<(u64, u64)> = in_flight.drain(..ended).collect();
                let dispositions: Vec<(u64, Disposition)> = ended
                    .iter()
                    .map(|(number, _)| {
                        let nack = random.u8(..8) == 0;
                        (*number, if nack { NACK } else { Disposition::Ack })
                    })
                    .collect();

                let first = server.unacked.first().copied();
                let planned = unsettled.settle(&call(&dispositions));
                let mut carried_out = Vec::new();
                for Planned {
                    frame,
                    dispositions: indices,
                } in &planned
                {
                    let mut settled = server.take(*frame);
                    let mut asked: Vec<u64> = indices.iter().map(|index| ended[*index].1).collect();
                    settled.sort_unstable();
                    asked.sort_unstable();
                    assert_eq!(settled, asked, "seed {seed}: {frame:?} of {dispositions:?}");
                    let acked = matches!(frame, Frame::Ack { .. });
                    for index in indices {
                        assert_eq!(
                            dispositions[*index].1 == Disposition::Ack,
                            acked,
                            "seed {seed}"
                        );
                    }
                    carried_out.extend(indices.iter().copied());
                }
                carried_out.sort_unstable();
                assert!(
                    carried_out.into_iter().eq(0..ended.len()),
                    "seed {seed}: each disposition is carried out once"
                );
                let many = planned
                    .iter()
                    .filter(|planned| planned.dispositions.len() > 1);
                assert!(many.count() <= 1, "seed {seed}");
                let acks = dispositions
                    .iter()
                    .filter(|(_, disposition)| *disposition == Disposition::Ack);
                let prefix = ended.iter().any(|(_, tag)| Some(*tag) == first);
                if prefix && acks.count() == ended.len() && is_run(&ended, &server) {
                    assert_eq!(planned.len(), 1, "seed {seed}: {dispositions:?}");
                }
            }
            assert!(
                unsettled.is_empty() && server.unacked.is_empty(),
                "seed {seed}"
            );
        }
    }

    /// Returns `true` if no unacked delivery lies between these.
    fn is_run(ended: &[(u64, u64)], server: &Server) -> bool {
        let last = ended.iter().map(|(_, tag)| *tag).max();
        server.unacked.first().copied() > last || server.unacked.is_empty()
    }
}
