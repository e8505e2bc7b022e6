//! Random failures, duplicates, lost connections and deploys. `INBOX_ORDER_SEEDS` sets how many runs each test makes.

use fastrand::Rng;
use inbox_guarantees::{BuilderExt as _, Running, on_each_database_tiered};

use super::{Handlers, Run, SOON, Shop, ids};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const EACH: usize = 25;

async fn start<Db: Handlers>(shop: &Shop<Db>, rng: &mut Rng) -> Running {
    // With the smaller prefetch, failed messages are parked at once.
    let inbox = shop.inbox().prefetch(rng.choice([8, 256]).unwrap());
    let inbox = match rng.u8(..4) {
        0 => inbox.register(Db::by_source()),
        1 => inbox.register(Db::shared()),
        2 => inbox.register(Db::batched()),
        _ => inbox.register(Db::with_steps()),
    };
    inbox.start().await
}

async fn run<Db: Handlers>(seed: u64) {
    let (shop, rng) = (Shop::<Db>::new().await, &mut Rng::with_seed(seed));
    let mut runs = vec![Run::Fail, Run::RetryAfter(SOON), Run::Postpone(SOON)];
    runs.extend(Db::FAULTS.iter().copied().map(Run::Sql));
    let mut running = start(&shop, rng).await;
    for number in 0..EACH {
        for key in KEYS {
            let id = format!("{key}-{number}");
            if rng.u8(..6) == 0 {
                let failures = (0..rng.u8(1..5)).map(|_| *rng.choice(&runs).unwrap());
                shop.plan.set(&id, failures);
            }
            shop.publish([id]);
            if rng.u8(..8) == 0 {
                shop.publish(ids(key, [rng.usize(..=number)]));
            }
        }
        match rng.u8(..12) {
            0 => shop.sandbox.broker.disconnect("orders"),
            1 => {
                running.stop().await;
                running = start(&shop, rng).await;
            }
            2..8 => tokio::time::sleep(SOON).await,
            _ => {}
        }
    }
    shop.until_finished().await;
    for key in KEYS {
        assert_eq!(shop.booked(key).await, ids(key, 0..EACH), "seed {seed}");
    }
    running.stop().await;
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn every_key_keeps_its_order() {
        let seeds = std::env::var("INBOX_ORDER_SEEDS").map_or(2, |it| it.parse().unwrap());
        for seed in 0..seeds {
            run::<Db>(seed).await;
        }
    }
);
