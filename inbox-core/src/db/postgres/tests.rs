//! What a message says reaches the text of a statement as data and nothing else.

use proptest::collection::vec;
use proptest::prelude::*;

use super::inspect::Effective;
use super::session::{Nonce, PostgresGuard, Prepared, Query};
use super::statements::PostgresStatements;
use crate::db::Isolation;
use crate::db::{Claim, ClaimKey, Claims, Done};
use crate::message::Envelope;
use crate::tables::Tables;

/// Any text, with what means something to a server or a parser more often than chance has it.
fn text() -> impl Strategy<Value = String> {
    let pointed = prop::sample::select(vec![
        "'",
        "''",
        "\\",
        "\\'",
        "\"",
        "\"\"",
        "$$",
        "$1",
        "$x$",
        ";",
        "--",
        "/*",
        "*/",
        "E'",
        "U&'\\0027'",
        "\0",
        "\r\n",
        "{",
        "}",
        "\",\"",
        "NULL",
        "');",
        "COMMIT",
        "\u{2019}",
        "\u{ff07}",
        "\u{fe00}",
        "\u{1f4a3}",
        "\u{10ffff}",
        "%s",
        "?",
        ":x",
    ]);
    let piece = prop_oneof![
        any::<char>().prop_map(String::from),
        pointed.prop_map(str::to_owned),
    ];
    vec(piece, 0..40).prop_map(|pieces| pieces.concat())
}

#[derive(Debug)]
struct Message {
    id: String,
    envelope: Envelope,
}

fn message() -> impl Strategy<Value = Message> {
    let bytes = vec(any::<u8>(), 0..40);
    let optional = || prop::option::of(text());
    (text(), optional(), optional(), bytes).prop_map(|(id, name, correlation, payload)| {
        let mut envelope = Envelope::new(payload).id(id.as_str());
        if let Some(name) = name {
            envelope = envelope.message_type(name);
        }
        envelope.correlation_id = correlation;
        Message { id, envelope }
    })
}

fn statements() -> PostgresStatements {
    let effective = Effective {
        synchronous_commit: "on".to_owned(),
        fsync: "on".to_owned(),
        lock_timeout: "0".to_owned(),
        idle_limit: None,
        prepared_transactions: 0,
        in_recovery: false,
        version: 150_000,
        encoding: "UTF8".to_owned(),
        client_encoding: "UTF8".to_owned(),
        is_superuser: false,
        own_role: "RESET ROLE".to_owned(),
        own_settings: String::new(),
    };
    PostgresStatements::new(&Tables::default(), "public", &effective, true)
}

/// A settled session that has prepared everything.
fn session(claim_rows: String) -> PostgresGuard {
    PostgresGuard {
        is_settled: true,
        prepared: Prepared(Query::ALL.map(|query| Some(format!("inbox_{}", query as usize)))),
        claim_rows,
        ..PostgresGuard::default()
    }
}

/// The claims of these messages, their seal, and the question what is there under their ids.
fn texts(consumer: &str, messages: &[Message]) -> [String; 3] {
    let (statements, nonce) = (statements(), Nonce([b'0'; 16]));
    let keys: Vec<ClaimKey<'_>> = messages
        .iter()
        .map(|message| ClaimKey {
            consumer,
            message_id: &message.id,
        })
        .collect();
    let claims: Vec<Claim<'_>> = keys
        .iter()
        .zip(messages)
        .map(|(key, message)| Claim::new(*key, &message.envelope))
        .collect();
    let begin = "BEGIN".into();
    let claims = Claims {
        begin: &begin,
        claims: &claims,
    };
    let places: Vec<String> = (1..=messages.len())
        .map(|n| format!("\"(0,{n})\""))
        .collect();
    let mut guard = session(format!("{{{}}}", places.join(",")));
    let done = Done {
        keys: &keys,
        have_failures: true,
        isolation: Isolation::ReadCommitted,
        is_durable: true,
    };
    let mut texts = [String::new(), String::new(), String::new()];
    let [claim, seal, existing] = &mut texts;
    statements.write_claims(claim, &mut guard, &claims, &nonce);
    let sealed = statements.write_seal(seal, &guard, &done, &nonce);
    assert_eq!(sealed.ok(), Some(4));
    let asked = statements.write_existing(existing, &mut guard, &keys, &nonce);
    assert_eq!(asked.ok().map(|preparing| preparing.statements), Some(0));
    texts
}

/// A value as it stands in a text.
#[derive(Debug)]
enum Written<'t> {
    /// Between quotes, as it is.
    Plain(&'t str),
    /// As digits that the server decodes.
    Digits(&'t str),
    /// An array with digits among its elements.
    Array(Vec<Option<Self>>),
}

impl Written<'_> {
    fn value(&self) -> Vec<u8> {
        match self {
            // Nothing in it means anything to a server, whatever its settings.
            Self::Plain(value) => {
                let is_data = |c| matches!(c, ' '..='~') && !"'\"\\".contains(c);
                assert!(value.chars().all(is_data), "{value}");
                value.as_bytes().to_vec()
            }
            Self::Digits(digits) => from_digits(digits),
            Self::Array(_) => panic!("an array: {self:?}"),
        }
    }

    fn values(&self) -> Vec<Option<Vec<u8>>> {
        let Self::Plain(array) = self else {
            let Self::Array(elements) = self else {
                panic!("no array: {self:?}");
            };
            let elements = elements.iter();
            return elements.map(|e| e.as_ref().map(Self::value)).collect();
        };
        let inner = |text: &'_ str| Some(text.strip_prefix('{')?.strip_suffix('}')?.to_owned());
        let mut rest = &*inner(array).unwrap_or_else(|| panic!("no array: {array}"));
        let mut values = Vec::new();
        while !rest.is_empty() {
            let (value, behind) = match rest.strip_prefix('"') {
                Some(quoted) => {
                    let (value, behind) = quoted.split_once('"').unwrap();
                    (Some(Written::Plain(value).value()), behind)
                }
                None => {
                    let end = rest.find(',').unwrap_or(rest.len());
                    let (word, behind) = rest.split_at(end);
                    ((word != "NULL").then(|| from_digits(word)), behind)
                }
            };
            values.push(value);
            rest = behind.strip_prefix(',').unwrap_or(behind);
        }
        values
    }
}

/// What stands at the beginning of a text, and the rest, if it is a value.
fn value(text: &str) -> Option<(Written<'_>, &str)> {
    if let Some(digits) = text.strip_prefix("pg_catalog.convert_from(pg_catalog.decode('") {
        let (digits, rest) = digits.split_once('\'')?;
        return Some((
            Written::Digits(digits),
            rest.strip_prefix(", 'hex'), 'UTF8')")?,
        ));
    }
    if let Some(mut rest) = text.strip_prefix("ARRAY[") {
        let mut elements = Vec::new();
        loop {
            let (element, behind) = match rest.strip_prefix("NULL") {
                Some(behind) => (None, behind),
                None => value(rest).map(|(element, behind)| (Some(element), behind))?,
            };
            elements.push(element);
            if let Some(behind) = behind.strip_prefix("]::pg_catalog.text[]") {
                return Some((Written::Array(elements), behind));
            }
            rest = behind.strip_prefix(',')?;
        }
    }
    let (plain, rest) = text.strip_prefix('\'')?.split_once('\'')?;
    Some((Written::Plain(plain), rest))
}

/// The values in a text, and the text without them. No value of ours has a quote or a backslash inside, so this is how
/// the server reads it too, whatever its settings.
fn read(mut text: &str) -> (Vec<Written<'_>>, String) {
    let mut frame = String::new();
    let mut values = Vec::new();
    while let Some(next) = text.chars().next() {
        if let Some((written, rest)) = value(text) {
            values.push(written);
            frame.push('@');
            text = rest;
        } else {
            assert_ne!(next, '\'', "an open end: {text}");
            frame.push(next);
            text = &text[next.len_utf8()..];
        }
    }
    (values, frame)
}

fn from_digits(digits: &str) -> Vec<u8> {
    let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    assert!(
        digits.bytes().all(is_digit) && digits.len().is_multiple_of(2),
        "not hex: {digits}"
    );
    let pairs = digits.as_bytes().chunks(2);
    pairs
        .map(|pair| {
            let pair = std::str::from_utf8(pair).unwrap_or_default();
            u8::from_str_radix(pair, 16).unwrap_or_default()
        })
        .collect()
}

fn config() -> ProptestConfig {
    ProptestConfig {
        cases: 500,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn what_a_message_says_reaches_a_text_as_data_and_changes_nothing_else(
        consumer in text(),
        messages in vec(message(), 1..6),
    ) {
        let harmless: Vec<Message> = messages
            .iter()
            .map(|message| {
                let mut envelope = Envelope::new("").id("a");
                if message.envelope.type_name().is_some() {
                    envelope = envelope.message_type("a");
                }
                if message.envelope.correlation_id.is_some() {
                    envelope.correlation_id = Some("a".to_owned());
                }
                Message { id: "a".to_owned(), envelope }
            })
            .collect();
        let [claims, seal, existing] = texts(&consumer, &messages);
        let harmless = texts("a", &harmless);
        for (text, harmless) in [&claims, &seal, &existing].into_iter().zip(&harmless) {
            prop_assert!(text.is_ascii());
            prop_assert_eq!(read(text).1, read(harmless).1, "{}", text);
        }
        prop_assert_eq!(&seal, &harmless[1], "it is about the places of the claims alone");

        let all: Vec<Claim<'_>> = messages
            .iter()
            .map(|message| {
                let key = ClaimKey { consumer: &consumer, message_id: &message.id };
                Claim::new(key, &message.envelope)
            })
            .collect();
        let of = |part: fn(&Claim<'_>) -> Option<Vec<u8>>| all.iter().map(part).collect::<Vec<_>>();
        let ids = of(|claim| Some(claim.key.message_id.into()));
        let types = of(|claim| claim.message_type.as_deref().map(Into::into));
        let correlations = of(|claim| claim.correlation_id.as_deref().map(Into::into));
        let hashes = of(|claim| Some(claim.payload_hash.as_bytes().into()));
        let (consumer, nonce) = (Some(consumer.into_bytes()), Some(b"0000000000000000".to_vec()));

        // Behind the settings of the transaction.
        let found = read(claims.split_once("EXECUTE ").unwrap().1).0;
        if let [id] = &*ids {
            // A value that is none is a word of the text.
            let expected = [id, &consumer, &types[0], &correlations[0]];
            let expected = expected.into_iter().flatten().collect::<Vec<_>>();
            let (claim, known) = found.split_at(expected.len() + 2);
            for (found, expected) in claim.iter().zip(expected) {
                prop_assert_eq!(&found.value(), expected);
            }
            let [Written::Plain(hash), _] = claim[claim.len() - 2..] else {
                panic!("no digits: {claim:?}");
            };
            prop_assert_eq!(Some(from_digits(hash)), hashes[0].clone());
            let known: Vec<_> = known.iter().map(|value| Some(value.value())).collect();
            prop_assert_eq!(known, [id.clone(), consumer.clone(), nonce.clone()]);
        } else {
            let lock_timeout = Some(b"0".to_vec());
            let expected = [
                (vec![&ids], &consumer),
                (vec![&types, &correlations, &hashes], &nonce),
                (vec![], &lock_timeout),
                (vec![&ids], &consumer),
                (vec![], &nonce),
            ];
            let mut found = found.iter();
            for (arrays, single) in expected {
                // An array of nothing is a word of the text too.
                for array in arrays.into_iter().filter(|array| array.iter().any(Option::is_some)) {
                    prop_assert_eq!(&found.next().map(Written::values), &Some(array.clone()));
                }
                prop_assert_eq!(&found.next().map(Written::value), single);
            }
            prop_assert!(found.next().is_none());
        }
        let found = read(&existing).0;
        prop_assert_eq!(found[0].values(), ids);
        prop_assert_eq!(Some(found[1].value()), consumer);
    }
}
