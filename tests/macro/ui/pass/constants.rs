use fixtures::{OrderPlaced, Outcome};
use inbox_core::__internal::Handler as _;
use inbox_core::{Tx, inbox_handler};
use sqlx::Postgres;

mod names {
    pub(super) const BILLING: &str = "billing";
    pub(super) const PLACED: &str = "OrderPlaced";
    pub(super) const EVENTS: &[&str] = &[PLACED, "OrderChanged"];
    pub(super) const SOURCES: [&str; 2] = ["eu", "us"];
    pub(super) const NOTHING: &[&str] = &[];
    pub(super) static ORDERS: &str = "orders";
}

struct Canceled;

impl Canceled {
    const TYPE: &str = "OrderCanceled";

    const fn as_str(&self) -> &'static str {
        Self::TYPE
    }
}

#[inbox_handler(consumer = names::BILLING, on = names::PLACED, from = names::ORDERS)]
async fn single(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

#[inbox_handler(consumer = concat!("billing", "-eu"), on = [Canceled::TYPE, "B"], from = [Canceled.as_str()])]
async fn in_lists(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

#[inbox_handler(consumer = "billing", on = names::EVENTS, from = names::SOURCES)]
async fn whole_lists(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

#[inbox_handler(consumer = "billing", on = names::NOTHING)]
async fn empty_list(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

#[test]
fn constants_stand_for_their_values() {
    let spec = single::handler().spec();
    assert_eq!(spec.consumer, "billing");
    assert_eq!([spec.on, spec.from], [["OrderPlaced"], ["orders"]]);

    let spec = in_lists::handler().spec();
    assert_eq!(spec.consumer, "billing-eu");
    assert_eq!(spec.on, ["OrderCanceled", "B"]);
    assert_eq!(spec.from, ["OrderCanceled"]);

    let spec = whole_lists::handler().spec();
    assert_eq!([spec.on, spec.from], [names::EVENTS, &names::SOURCES]);
}

#[test]
fn an_empty_list_does_not_match_everything() {
    assert_eq!(empty_list::handler().spec().on, [""]);
}
