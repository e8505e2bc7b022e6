//! Reads everything that the inbox can read from a message. A panic, a hang or excessive memory is a finding.
//!
//! An input has the content type on its first line, then headers as `name: value`, an empty line and the payload.
#![no_main]

use inbox_core::{Envelope, MessageId, Place};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let envelope = parse(input);
    read(&envelope);
    let stored = Envelope::from_document(&envelope.to_document(), envelope.payload.clone());
    assert_eq!(stored.as_ref().ok(), Some(&envelope));
    _ = Envelope::from_document(&String::from_utf8_lossy(&envelope.payload), "");
});

fn parse(input: &[u8]) -> Envelope {
    let end = input.windows(2).position(|pair| pair == b"\n\n");
    let (head, payload) = end.map_or((&[][..], input), |end| (&input[..end], &input[end + 2..]));
    let head = String::from_utf8_lossy(head);
    let mut lines = head.lines();
    let envelope = Envelope::new(payload.to_vec()).content_type(lines.next().unwrap_or_default());
    let headers = lines.filter_map(|line| line.split_once(": "));
    headers.fold(envelope, |envelope, (name, value)| {
        envelope.header(name, value.to_owned())
    })
}

fn read(envelope: &Envelope) {
    _ = (envelope.body(), envelope.check_json(), envelope.type_name());
    for place in [
        Place::CloudEventId,
        Place::payload("/order/0/id"),
        Place::variant(""),
        Place::parts([Place::header("ce-id"), Place::payload("/id")]),
    ] {
        let tenant = envelope.tenant_in(&place).ok();
        if let Ok(id) = envelope.identify(&[place], None, tenant.as_ref()) {
            for from in [
                Place::TimeInId,
                Place::CloudEventTime,
                Place::payload("/time"),
            ] {
                _ = envelope.created_at(&from, &id);
            }
            assert_eq!(MessageId::from_stored(id.stored()), Ok(id));
        }
    }
    _ = envelope.not_before(&Place::payload("/time"));
}
