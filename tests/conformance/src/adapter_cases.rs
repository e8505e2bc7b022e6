//! Cases that drive the adapter directly, without an inbox.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use inbox_runtime::adapter::{Disposition, QueueDepth, SettleToken, Source as _};
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{BoxError, Envelope};
use tokio::time::Instant;

use crate::ensure::{Checked, ensure, ensure_eq};
use crate::handlers::{numbered, order, orders};
use crate::queue::{Opened, QUIET, Queue, Taken};
use crate::rig::{Rig, Setup};

const NACK: Disposition = Disposition::Nack { delay: None };

fn ids(taken: &[Taken]) -> Vec<&str> {
    taken.iter().map(|one| one.id.as_str()).collect()
}

fn pick(taken: &mut Vec<Taken>, id: &str) -> Result<Taken, BoxError> {
    let position = taken.iter().position(|one| one.id == id);
    let position = position.ok_or_else(|| format!("`{id}` was not delivered"))?;
    Ok(taken.remove(position))
}

pub(crate) async fn arrives_unchanged<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let every_byte: Vec<u8> = (0..=255).collect();
    let payloads = [
        b"{\"account\":\"acc-1\"}".to_vec(),
        Vec::new(),
        b"\xff\xfe no text".to_vec(),
        every_byte,
        vec![b'x'; 100_000],
    ];
    for (n, payload) in payloads.iter().enumerate() {
        let message = Envelope::new(payload.clone())
            .id(format!("m-{n}"))
            .message_type("OrderPlaced")
            .header(
                "traceparent",
                "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            )
            .header("x-umlaut", "grüße");
        queue.rig.publish(&[message]).await?;
    }
    let mut opened = queue.open(payloads.len()).await?;
    let mut taken = opened.take(payloads.len()).await?;
    for (n, payload) in payloads.iter().enumerate() {
        let one = pick(&mut taken, &format!("m-{n}"))?;
        let envelope = &one.delivery.envelope;
        ensure!(
            envelope.payload == *payload,
            "the payload of `m-{n}` ({} bytes) was changed, and arrived with {} bytes",
            payload.len(),
            envelope.payload.len()
        );
        ensure_eq!(
            envelope.message_type.as_deref(),
            Some("OrderPlaced"),
            "the type of `m-{n}`"
        );
        ensure_eq!(
            envelope.headers.get_str("traceparent"),
            Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
            "a header of `m-{n}`"
        );
        ensure_eq!(
            envelope.headers.get_str("x-umlaut"),
            Some("grüße"),
            "a header of `m-{n}`"
        );
        opened.ack(one).await?;
    }
    drop(opened);
    queue.ensure_empty().await
}

pub(crate) async fn unsettled_comes_again<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    queue.rig.publish(&orders(["m-1", "m-2", "m-3"])).await?;
    let mut first = queue.open(3).await?;
    let mut taken = first.take(3).await?;
    let acked = pick(&mut taken, "m-1")?;
    first.ack(acked).await?;
    drop((taken, first));

    let mut second = queue.open(3).await?;
    let again = second.take_ids(&["m-2", "m-3"]).await?;
    ensure!(
        again.iter().all(|one| one.id != "m-1"),
        "`m-1` was acked but was redelivered: {:?}",
        ids(&again)
    );
    second.settle_all(again, Disposition::Ack).await?;
    ensure_silent(&mut second, "all messages were acked").await?;
    drop(second);
    queue.ensure_empty().await
}

pub(crate) async fn broker_ids<R: Rig>() -> Checked {
    fn ids_of(taken: &[Taken]) -> BTreeSet<String> {
        let envelopes = taken.iter().map(|one| &one.delivery.envelope);
        envelopes.filter_map(|it| it.broker_id.clone()).collect()
    }

    let queue = Queue::<R>::new(Setup::Shared).await?;
    let forged = order("m-1")
        .header("broker_id", "1")
        .header("broker-id", "1");
    for _ in 0..3 {
        queue.rig.publish(std::slice::from_ref(&forged)).await?;
    }
    let mut first = queue.open(3).await?;
    let taken = first.take(3).await?;
    let ids = ids_of(&taken);
    ensure!(
        ids.len() == 3,
        "three equal messages have the broker ids {ids:?}"
    );
    first.settle_all(taken, NACK).await?;
    let nacked = first.take(3).await?;
    ensure_eq!(&ids_of(&nacked), &ids, "the broker ids after a nack");
    drop((nacked, first));

    let mut second = queue.open(3).await?;
    let again = second.take(3).await?;
    ensure_eq!(ids_of(&again), ids, "the broker ids in the next assignment");
    second.settle_all(again, Disposition::Ack).await?;
    drop(second);
    queue.ensure_empty().await
}

async fn ensure_silent(opened: &mut Opened, why: &str) -> Checked {
    match opened.next_within(QUIET).await? {
        None => Ok(()),
        Some(taken) => Err(format!("{why}, but `{}` was delivered", taken.id).into()),
    }
}

pub(crate) async fn any_order<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let all = numbered("m", 24);
    queue.rig.publish(&orders(&all)).await?;
    let mut first = queue.open(24).await?;
    let mut taken = first.take(24).await?;
    // Ack single deliveries in reverse, then unordered groups with gaps. `m-3` and `m-11` stay unacked.
    for id in ["m-19", "m-7"] {
        let one = pick(&mut taken, id)?;
        first.ack(one).await?;
    }
    for group in [
        &["m-5", "m-0", "m-12"][..],
        &["m-18", "m-1", "m-2", "m-10"],
        // More than the ten that some brokers accept in one request.
        &[
            "m-4", "m-6", "m-17", "m-8", "m-9", "m-16", "m-15", "m-13", "m-14", "m-23", "m-21",
            "m-20", "m-22",
        ],
    ] {
        let mut together = Vec::new();
        for id in group {
            together.push(pick(&mut taken, id)?);
        }
        first.settle_all(together, Disposition::Ack).await?;
    }
    drop((taken, first));

    let mut second = queue.open(24).await?;
    let again = second.take_ids(&["m-3", "m-11"]).await?;
    let acked: Vec<_> = again
        .iter()
        .map(|one| one.id.as_str())
        .filter(|id| !["m-3", "m-11"].contains(id))
        .collect();
    if queue.capabilities().acks_in_order {
        ensure!(
            !acked.iter().any(|id| ["m-0", "m-1", "m-2"].contains(id)),
            "everything before `m-3` was acked, but {acked:?} were redelivered"
        );
        let rest = drain(&mut second).await?;
        second.settle_all(rest, Disposition::Ack).await?;
    } else {
        ensure!(
            acked.is_empty(),
            "{acked:?} were acked but were redelivered"
        );
    }
    second.settle_all(again, Disposition::Ack).await?;
    drop(second);
    queue.ensure_empty().await
}

async fn drain(opened: &mut Opened) -> Result<Vec<Taken>, BoxError> {
    let mut rest = Vec::new();
    while let Some(taken) = opened.next_within(QUIET).await? {
        rest.push(taken);
    }
    Ok(rest)
}

pub(crate) async fn settled_once<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    queue
        .rig
        .publish(&orders(["m-1", "m-2", "m-3", "m-4"]))
        .await?;
    let mut first = queue.open(4).await?;
    let mut taken = first.take_ids(&["m-1", "m-2", "m-3", "m-4"]).await?;
    let one = pick(&mut taken, "m-1")?;
    let number = one.delivery.token.number();
    first.ack(one).await?;
    // The type prevents a second settle. A forged token may get any result, but must not settle another delivery.
    for disposition in [Disposition::Ack, NACK] {
        let _ = first
            .settle(vec![(SettleToken::new(number), disposition)])
            .await?;
    }
    let unknown = taken.iter().map(|one| one.delivery.token.number()).max();
    let unknown = unknown.unwrap_or_default().saturating_add(1_000_000);
    let answers = first
        .settle(vec![(SettleToken::new(unknown), Disposition::Ack)])
        .await?;
    ensure!(
        answers.iter().all(Result::is_err),
        "`settle` returned `Ok` for a token that was never issued"
    );
    // The assignment still works.
    let two = pick(&mut taken, "m-2")?;
    first.ack(two).await?;
    drop((taken, first));

    let mut second = queue.open(4).await?;
    let again = second.take_ids(&["m-3", "m-4"]).await?;
    ensure!(
        again.iter().all(|one| ["m-3", "m-4"].contains(&&*one.id)),
        "`m-1` and `m-2` were acked, but these were redelivered: {:?}",
        ids(&again)
    );
    second.settle_all(again, Disposition::Ack).await?;
    drop(second);
    queue.ensure_empty().await
}

pub(crate) async fn stale_tokens<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    queue.rig.publish(&orders(["m-1", "m-2", "m-3"])).await?;
    let mut first = queue.open(1).await?;
    let one = first.next().await?;
    let mut numbers = vec![one.delivery.token.number()];
    let acked = one.id.clone();
    first.ack(one).await?;
    let two = first.next().await?;
    numbers.push(two.delivery.token.number());
    let left: BTreeSet<_> = ["m-1", "m-2", "m-3"]
        .into_iter()
        .filter(|id| *id != acked)
        .collect();
    drop((two, first));

    // The first assignment's tokens must not ack the two that are unsettled here.
    let mut second = queue.open(2).await?;
    let left: Vec<&str> = left.into_iter().collect();
    let again = second.take_ids(&left).await?;
    for number in numbers {
        let same = again
            .iter()
            .any(|one| one.delivery.token.number() == number && one.id != acked);
        if same && queue.capabilities().acks_in_order {
            // A log position has the same number in every assignment, and refers to the same message.
            continue;
        }
        let _ = second
            .settle(vec![(SettleToken::new(number), Disposition::Ack)])
            .await?;
    }
    drop((again, second));

    let mut third = queue.open(2).await?;
    let again = third.take_ids(&left).await?;
    third.settle_all(again, Disposition::Ack).await?;
    drop(third);
    queue.ensure_empty().await
}

pub(crate) async fn nacked<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    queue.rig.publish(&orders(["m-1", "m-2", "m-3"])).await?;
    let mut first = queue.open(3).await?;
    let mut taken = first.take_ids(&["m-1", "m-2", "m-3"]).await?;
    let one = pick(&mut taken, "m-1")?;
    let two = pick(&mut taken, "m-2")?;
    // Nack both in the same call that acks a later message.
    let three = pick(&mut taken, "m-3")?;
    let dispositions = vec![
        (one.delivery.token, NACK),
        (three.delivery.token, Disposition::Ack),
        (two.delivery.token, NACK),
    ];
    for (answer, what) in first
        .settle(dispositions)
        .await?
        .into_iter()
        .zip(["m-1", "m-3", "m-2"])
    {
        answer.map_err(|error| format!("`{what}`: {error}"))?;
    }
    // A log may redeliver only to the next assignment.
    first.stop().await?;
    drop((taken, first));
    let mut second = queue.open(3).await?;
    let again = second.take_ids(&["m-1", "m-2"]).await?;
    second.settle_all(again, Disposition::Ack).await?;
    let rest = drain(&mut second).await?;
    if !queue.capabilities().acks_in_order {
        ensure!(
            rest.is_empty(),
            "{:?} was acked but was redelivered",
            ids(&rest)
        );
    }
    second.settle_all(rest, Disposition::Ack).await?;
    drop(second);
    queue.ensure_empty().await
}

pub(crate) async fn nacked_with_delay<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let max = queue.capabilities().max_delay.unwrap_or_default();
    let delay = max.min(Duration::from_secs(2));
    queue.rig.publish(&orders(["m-1"])).await?;
    let mut opened = queue.open(2).await?;
    let one = opened.next().await?;
    let before = Instant::now();
    opened
        .settle_all([one], Disposition::Nack { delay: Some(delay) })
        .await?;
    // Other messages are delivered during the delay.
    queue.rig.publish(&orders(["m-2"])).await?;
    let is_published_early = before.elapsed() < delay / 2;
    let mut arrived = Vec::new();
    for _ in 0..2 {
        let next = opened.next().await?;
        let waited = before.elapsed();
        // Allows for the resolution of the broker's clock.
        ensure!(
            next.id != "m-1" || waited + Duration::from_millis(50) >= delay,
            "`m-1` was redelivered after {waited:?}, but the delay was {delay:?}"
        );
        arrived.push(next.id.clone());
        opened.ack(next).await?;
    }
    // On a slow machine, the delay may be over before `m-2` is published.
    ensure!(
        arrived == ["m-2", "m-1"] || (!is_published_early && arrived == ["m-1", "m-2"]),
        "expected `m-2` while `m-1` is delayed, and then `m-1`, but received {arrived:?}"
    );
    drop(opened);
    queue.ensure_empty().await
}

pub(crate) async fn counted<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    queue.rig.publish(&orders(["m-1"])).await?;
    let mut last = None;
    for expected in 0..3 {
        let mut opened = queue.open(1).await?;
        let one = opened.next().await?;
        let count = one.delivery.earlier_deliveries;
        match expected {
            0 => {
                ensure_eq!(count, Some(0), "`earlier_deliveries` of the first delivery");
                ensure!(
                    !one.delivery.redelivered,
                    "the first delivery is marked as redelivered"
                );
            }
            _ => {
                ensure!(
                    count > last,
                    "`earlier_deliveries` did not increase: {count:?} after {last:?}"
                );
                ensure!(
                    one.delivery.redelivered,
                    "a redelivery is not marked as redelivered"
                );
            }
        }
        last = count;
        if expected == 2 {
            opened.ack(one).await?;
        } else {
            // Stop first, as a shutdown does. NATS 2.9 resets the count if a redelivery meets an abandoned pull request.
            opened.stop().await?;
            opened.settle_all([one], NACK).await?;
        }
    }
    queue.ensure_empty().await
}

pub(crate) async fn within_the_prefetch<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let all = numbered("m", 12);
    queue.rig.publish(&orders(all)).await?;
    let mut opened = queue.open(4).await?;
    let mut taken = opened.take(4).await?;
    ensure_silent(&mut opened, "the prefetch of four is used up").await?;
    // Each settle makes room for one.
    for settled in 1..=8 {
        let one = taken.remove(0);
        opened.ack(one).await?;
        let next = opened.next().await;
        taken.push(
            next.map_err(|error| format!("after {settled} acks with a prefetch of four: {error}"))?,
        );
    }
    ensure_silent(&mut opened, "all messages were already delivered").await?;
    opened.settle_all(taken, Disposition::Ack).await?;
    drop(opened);
    queue.ensure_empty().await
}

pub(crate) async fn dropped_waits<R: Rig>() -> Checked {
    const MESSAGES: usize = 200;
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let mut opened = queue.open(MESSAGES).await?;
    let all = numbered("m", MESSAGES);
    let mut missing: BTreeSet<String> = all.iter().cloned().collect();
    let mut deadline = TimeLimit::new(queue.timeout());
    let messages = orders(all);
    let publishing = async {
        for some in messages.chunks(10) {
            queue.rig.publish(some).await?;
        }
        Ok::<_, BoxError>(())
    };
    let taking = async {
        let mut waits = 0_u64;
        while !missing.is_empty() {
            ensure!(
                deadline.has_time_left(),
                "{} of {MESSAGES} messages never arrived, starting with {:?}: dropping `next` lost them",
                missing.len(),
                missing.first()
            );
            waits += 1;
            // Poll either once, or for about as long as a delivery takes.
            let next = match waits % 4 {
                0 => {
                    let wait = Duration::from_millis(waits % 20);
                    opened.next_within(wait).await?
                }
                _ => opened.next_at_once()?,
            };
            if let Some(taken) = next {
                ensure!(
                    missing.remove(&taken.id),
                    "`{}` was delivered twice",
                    taken.id
                );
                opened.ack(taken).await?;
            } else {
                tokio::task::yield_now().await;
            }
        }
        Ok::<_, BoxError>(())
    };
    futures_util::future::try_join(publishing, taking).await?;
    drop(opened);
    queue.ensure_empty().await
}

pub(crate) async fn stopped<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let all = numbered("m", 6);
    queue.rig.publish(&orders(all)).await?;
    let mut opened = queue.open(4).await?;
    let taken = opened.take(2).await?;
    opened.stop().await?;
    opened.stop().await?;
    ensure_silent(&mut opened, "the assignment was stopped").await?;
    let done: Vec<String> = taken.iter().map(|one| one.id.clone()).collect();
    opened.settle_all(taken, Disposition::Ack).await?;
    drop(opened);

    let mut next = queue.open(6).await?;
    let rest = next.take(4).await?;
    ensure!(
        rest.iter().all(|one| !done.contains(&one.id)),
        "{done:?} were acked after the stop, but these were delivered: {:?}",
        ids(&rest)
    );
    next.settle_all(rest, Disposition::Ack).await?;
    drop(next);
    queue.ensure_empty().await
}

pub(crate) async fn kept_beyond_its_lease<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::ShortWindow).await?;
    let lease = queue
        .capabilities()
        .lease
        .ok_or("the source declares no lease")?;
    queue.rig.publish(&[order("m-1")]).await?;
    let mut first = queue.open(1).await?;
    let one = first.next().await?;
    let mut second = queue.open(1).await?;
    // The first assignment is not polled in the meantime, as when its prefetch is used up.
    if let Some(taken) = second.next_within(lease * 3).await? {
        return Err(format!(
            "`{}` is in flight, but was delivered to another consumer",
            taken.id
        )
        .into());
    }
    first.ack(one).await?;
    drop(first);
    ensure_silent(&mut second, "the message was acked").await?;

    // The message of a dropped assignment is redelivered.
    queue.rig.publish(&[order("m-2")]).await?;
    let one = second.next().await?;
    drop((one, second));
    let mut third = queue.open(1).await?;
    let again = third.next().await?;
    ensure_eq!(
        again.id.as_str(),
        "m-2",
        "the redelivery after an assignment was dropped"
    );
    third.ack(again).await?;
    drop(third);
    queue.ensure_empty().await
}

pub(crate) async fn overtaken<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let source = queue.rig.source();
    let has_gap = async || {
        matches!(source.gap().await, Ok(Some(_))) || source.skipped().now_or_never().is_some()
    };
    queue.rig.publish(&orders(["read-1", "read-2"])).await?;
    let mut opened = queue.open_source(&source, 2).await?;
    let unsettled = opened.take(2).await?;
    queue.rig.trim().await?;
    ensure!(
        !has_gap().await,
        "a message in flight was reported as missed"
    );

    // These must exceed the buffers of the adapter and its client.
    for id in numbered("m", 96) {
        queue
            .rig
            .publish(&[Envelope::new(vec![b'x'; 500_000]).id(id)])
            .await?;
    }
    queue.rig.publish(&orders(["last"])).await?;
    queue.rig.trim().await?;
    opened.settle_all(unsettled, Disposition::Ack).await?;
    let mut received = 0;
    loop {
        let taken = opened.next().await?;
        if taken.id == "last" {
            break;
        }
        received += 1;
        opened.ack(taken).await?;
    }
    ensure_eq!(
        has_gap().await,
        received < 96,
        "a gap after {received} of 96 messages"
    );
    Ok(())
}

pub(crate) async fn history<R: Rig>() -> Checked {
    const HOUR: Duration = Duration::from_hours(1);
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let (source, now) = (queue.rig.source(), SystemTime::now());
    let is_old_at = async |cutoff| source.old_history(cutoff).await.map(|it| it.is_some());
    queue.rig.remove_position().await?;
    ensure!(
        !is_old_at(now + HOUR).await?,
        "an empty log has old history"
    );
    queue.rig.publish(&orders(["m-1", "m-2"])).await?;
    ensure!(!is_old_at(now - HOUR).await?, "a new message counts as old");
    // The second check shows that the first has not created a position.
    for _ in 0..2 {
        ensure!(is_old_at(now + HOUR).await?, "old history was not reported");
    }
    let mut opened = queue.open_source(&source, 2).await?;
    let taken = opened.take(2).await?;
    opened.settle_all(taken, Disposition::Ack).await?;
    ensure!(!is_old_at(now + HOUR).await?, "a position was not accepted");
    Ok(())
}

/// Returns the reason why the source has no count, or `None` if it has one.
pub(crate) async fn lacks_depth<R: Rig>() -> Result<Option<String>, BoxError> {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    Ok(match queue.rig.source().queue_depth().await {
        Ok(QueueDepth::NoQueue) => Some("its source has no queue".to_owned()),
        Ok(QueueDepth::Unknown) => Some("its source does not count messages".to_owned()),
        _ => None,
    })
}

pub(crate) async fn depth<R: Rig>() -> Checked {
    let queue = Queue::<R>::new(Setup::Shared).await?;
    let source = queue.rig.source();
    let until_depth = async |ready: u64, unsettled: u64| {
        let expected = [
            QueueDepth::Ready(ready),
            QueueDepth::Unacknowledged(ready + unsettled),
        ];
        let is_reached = async || {
            Ok(source
                .queue_depth()
                .await
                .is_ok_and(|it| expected.contains(&it)))
        };
        queue
            .eventually(&format!("one of {expected:?}"), is_reached)
            .await
    };
    queue.rig.publish(&orders(["m-1", "m-2", "m-3"])).await?;
    until_depth(3, 0).await?;

    let mut opened = queue.open_source(&source, 2).await?;
    let unsettled = opened.take(2).await?;
    until_depth(1, 2).await?;

    opened.settle_all(unsettled, Disposition::Ack).await?;
    let last = opened.next().await?;
    let disposition = match queue.capabilities().max_delay {
        None => Disposition::Ack,
        delay => Disposition::Nack { delay },
    };
    opened.settle_all([last], disposition).await?;
    until_depth(0, 0).await
}
