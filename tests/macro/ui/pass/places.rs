use fixtures::{OrderPlaced, Outcome};
use inbox_core::__internal::Handler as _;
use inbox_core::{Place, Tx, inbox_handler};
use sqlx::Postgres;

/// Checks that each text gives the option and a source that place, and that the place is displayed as the same text.
macro_rules! assert_places {
    ($option:ident: $($text:literal => $place:expr,)*) => {$({
        #[inbox_handler(consumer = "billing", mode = "stored", $option = $text)]
        async fn charge(_order: OrderPlaced, _tx: &mut Tx<Postgres>) -> Outcome {
            Ok(())
        }
        assert_eq!(charge::handler().spec().$option, Some(&$place));
        assert_eq!($place.to_string(), $text);
        // A source reads no times.
        if !matches!($place, Place::TimeInId | Place::CloudEventTime) {
            assert_eq!(Place::from($text), $place);
        }
    })*};
}

#[test]
fn a_place_is_written_as_it_is_displayed() {
    assert_places! { id:
        "property" => Place::IdProperty,
        "key" => Place::KeyProperty,
        "cloudevents" => Place::CloudEventId,
        "payload_hash" => Place::PayloadHash,
        "broker_id" => Place::BrokerId,
        "(broker_id|type)" => Place::parts([Place::BrokerId, Place::TypeProperty]),
        "payload:" => Place::payload(""),
        "payload:/a|b" => Place::payload("/a|b"),
        "(correlation_id|(type|header:x-step))" => Place::parts([
            Place::CorrelationIdProperty,
            Place::parts([Place::TypeProperty, Place::header("x-step")]),
        ]),
    }
    assert_places! { order_by:
        "correlation_id" => Place::CorrelationIdProperty,
        "(variant:|payload:/id)" => Place::parts([Place::variant(""), Place::payload("/id")]),
    }
    assert_places! { created_at: "id" => Place::TimeInId, }
    assert_places! { not_before: "cloudevents" => Place::CloudEventTime, }
}
