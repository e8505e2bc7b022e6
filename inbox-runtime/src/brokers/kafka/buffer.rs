//! The records of one partition that were fetched but not delivered, and the limit on their size.
//!
//! A buffer grows freely until all of a source's buffers together reach [`BUDGET`]. From then on it may only fill an
//! equal share, so that the partitions that came first, or are stuck, cannot starve the others. The total therefore
//! stays below twice the budget, plus one record for each partition.

use std::collections::VecDeque;

use inbox_core::Envelope;

use crate::brokers::common::size_in_memory;

const BUDGET: usize = 32 << 20;

pub(super) struct Record {
    pub(super) offset: i64,
    /// In milliseconds since 1970.
    pub(super) timestamp: Option<i64>,
    /// `None` for a record that is skipped.
    pub(super) envelope: Option<Envelope>,
}

impl Record {
    fn bytes(&self) -> usize {
        let envelope = self.envelope.as_ref();
        envelope.map_or(size_of::<Self>(), size_in_memory)
    }
}

#[derive(Default)]
pub(super) struct Buffer {
    records: VecDeque<Record>,
    bytes: usize,
}

impl Buffer {
    pub(super) fn push(&mut self, record: Record) {
        self.bytes += record.bytes();
        self.records.push_back(record);
    }

    pub(super) fn pop(&mut self) -> Option<Record> {
        // Otherwise every partition would keep the capacity of its largest backlog.
        if self.records.len() < self.records.capacity() / 4 {
            self.records.shrink_to_fit();
        }
        let record = self.records.pop_front()?;
        self.bytes -= record.bytes();
        Some(record)
    }

    pub(super) fn peek(&self) -> Option<&Record> {
        self.records.front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `true` if fetching must pause, given the `total` bytes in the buffers of all `partitions`.
    pub(super) const fn is_full(&self, total: usize, partitions: usize) -> bool {
        total >= BUDGET && self.bytes >= BUDGET / partitions
    }

    /// Returns `true` if fetching should resume. This happens late, because each pause discards a fetch in flight.
    pub(super) fn is_low(&self, total: usize) -> bool {
        self.is_empty() || total < BUDGET / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_partition_gets_its_share_and_the_total_is_bounded() {
        let envelope = Envelope::new(vec![0; 20_000]);
        let size = size_in_memory(&envelope);
        for partitions in [1, 48, 1_000] {
            let mut total = 0;
            for _ in 0..partitions {
                let mut buffer = Buffer::default();
                while !buffer.is_full(total, partitions) {
                    let envelope = Some(envelope.clone());
                    buffer.push(Record {
                        timestamp: None,
                        offset: 0,
                        envelope,
                    });
                    total += size;
                }
                assert!(buffer.bytes() >= BUDGET / partitions);
                assert!(!buffer.is_low(total));
            }
            assert!(total <= 2 * BUDGET + partitions * size, "{total}");
        }
    }
}
