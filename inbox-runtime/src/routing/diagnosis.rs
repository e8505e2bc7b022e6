//! Explains why a message cannot be routed.
//!
//! Routing stops at the first problem. The explanation adds those that would follow, and the places that the message
//! has, so that one change of the configuration can fix them all.

use std::slice::from_ref;

use inbox_core::__internal::{HandlerSpec, IdProblem, encoded_twice, inventory};
use inbox_core::{Envelope, MessageId, Place};

use super::route::Route;
use crate::db::{DeadLetterReason, FailureText, INVENTORY, InboxDatabase};
use crate::process::Invalid;

/// The limit for further problems, which leaves room for the inventory if a source has many handlers.
const MAX_FURTHER: usize = 6;

const UNLABELED_EVENT: &str = "the body looks like a structured CloudEvent, but the content type does not say so; set \
    it in the producer, or if all messages of the source are such events, add this to its `SourceConfig`, which \
    changes its id rules: \
    `.id(\"cloudevents\").transform(|it| async { Ok(it.content_type(\"application/cloudevents+json\")) })`";

impl<Db: InboxDatabase> Route<Db> {
    /// Returns the text for the log and the dead letter. Without a `handler`, all those of the source are considered.
    pub(crate) fn explain(
        &self,
        envelope: &Envelope,
        handler: Option<&HandlerSpec>,
        first: &Invalid,
    ) -> FailureText {
        // The places refer to the result of the transform.
        if matches!(first, Invalid::Untransformed(_)) {
            return first.text();
        }
        // The other problems follow from this one, and their remedies would treat the whole event as its data.
        let lacks_id = self.id_of(envelope, handler.and_then(|it| it.id)).is_err();
        let lacks_type = handler.is_none() && envelope.type_name().is_none();
        if (lacks_id || lacks_type) && is_unlabeled_event(envelope) {
            return FailureText::new(format_args!(
                "{UNLABELED_EVENT}. As a plain message, {}",
                first.text().as_str()
            ));
        }
        if let Some(why) = envelope.text_at("").as_deref().and_then(encoded_twice) {
            let first = first.text();
            return FailureText::new(format_args!(
                "the body is {why}. As it is, {}",
                first.as_str()
            ));
        }
        let specs = match handler {
            Some(spec) => vec![spec],
            None => self.handlers().map(|it| &it.spec).collect(),
        };
        let mut further = Vec::<(String, Vec<&str>)>::new();
        for spec in &specs {
            let problems = self.problems(envelope, spec);
            for problem in problems.iter().filter(|it| it.reason() != first.reason()) {
                let text = with_remedy(problem, envelope);
                match further.iter_mut().find(|(known, _)| *known == text) {
                    Some((_, handlers)) => handlers.push(spec.name),
                    None => further.push((text, vec![spec.name])),
                }
            }
        }
        further.sort_by_key(|(_, handlers)| std::cmp::Reverse(handlers.len()));
        let mut text = with_remedy(first, envelope);
        for (problem, handlers) in further.iter().take(MAX_FURTHER) {
            text += &match handlers.len() == specs.len() {
                true => format!(". Also, {problem}"),
                false => format!(". Also, if it is meant for `{}`, {problem}", handlers[0]),
            };
        }
        FailureText::new(format_args!("{text}{INVENTORY}{}", inventory(envelope)))
    }

    /// Reads each value that a handler needs, regardless of the others.
    fn problems(&self, envelope: &Envelope, spec: &HandlerSpec) -> Vec<Invalid> {
        let mut problems = Vec::new();
        let tenant = self.tenant_of(envelope).unwrap_or_else(|problem| {
            problems.push(Invalid::NoTenant(problem, None));
            None
        });
        let places = spec.id.map_or(&self.id_places[..], from_ref);
        let id = envelope.identify(places, self.id_scope.as_deref(), tenant.as_ref());
        let id = id.map_err(|problem| problems.push(Invalid::NoId(problem)));
        // Only `TimeInId` reads the id, so any other place can be checked with a placeholder.
        let placeholder = MessageId::new("?").ok();
        let placeholder = placeholder.filter(|_| spec.created_at != Some(&Place::TimeInId));
        if let (Some(from), Some(id)) = (spec.created_at, id.ok().or(placeholder)) {
            let problem = envelope.created_at(from, &id).err();
            problems.extend(problem.map(Invalid::NoCreatedAt));
        }
        if let Some(by) = self
            .required_key(envelope, spec)
            .filter(|by| envelope.text_in(by).is_none())
        {
            problems.push(self.missing_key(envelope, by));
        }
        let due = spec.not_before.map(|from| envelope.not_before(from));
        problems.extend(due.and_then(Result::err).map(Invalid::from));
        problems
    }

    /// Describes a message in which a handler's `order_by` finds no key.
    pub(crate) fn missing_key(&self, envelope: &Envelope, by: &Place) -> Invalid {
        let text = match self.format.unreadable(envelope, by) {
            Some(why) => format!("the ordering key `{by}` cannot be read: {why}"),
            None => format!(
                "the message has no ordering key: `order_by = \"{by}\"` finds no text or integer; correct the \
                 producer or the option, or add `missing_key = \"unordered\"` if the key is optional; a replay runs \
                 outside any order"
            ),
        };
        Invalid::Incomplete(DeadLetterReason::NoOrderingKey, text)
    }
}

/// Only chooses the wording of an error. A guess must not decide how a message is identified.
fn is_unlabeled_event(envelope: &Envelope) -> bool {
    let attributes = ["/specversion", "/source", "/id", "/type"];
    !envelope.is_structured_cloud_event()
        && attributes.iter().all(|it| envelope.text_at(it).is_some())
}

/// Describes a payload that was meant to be JSON, but cannot be one event. That is the likelier cause of a missing id.
fn odd_shape(envelope: &Envelope) -> Option<String> {
    let body = envelope.body().ok()?;
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
    let first = body
        .trim_ascii_start()
        .first()
        .filter(|it| b"[{".contains(it))?;
    match serde_json::from_slice::<serde::de::IgnoredAny>(body) {
        Err(error) => Some(format!("; the payload is not valid JSON ({error}), so correct the producer")),
        Ok(_) => (*first == b'[').then(|| {
            "; the payload is an array, but a message has only one id; publish each event as its own message, or set \
             an id for the whole array in the producer"
                .to_owned()
        }),
    }
}

/// Adds the setting that fixes a problem. The texts of the others already have it.
fn with_remedy(problem: &Invalid, envelope: &Envelope) -> String {
    let remedy = match problem {
        Invalid::NoId(IdProblem::Missing { .. }) if let Some(shape) = odd_shape(envelope) => shape,
        Invalid::NoId(IdProblem::Missing { .. }) => format!(
            "; set one in the producer, or locate it with `SourceConfig::new(source).id(place)` or the handler's `id` \
             option; if the producer sends none, {}",
            match envelope.broker_id {
                Some(_) =>
                    "use `\"broker_id\"`, which recognizes redeliveries but not a producer's retries",
                None =>
                    "combine fields that are unique together, as in `\"(payload:/order|payload:/version)\"`",
            }
        ),
        Invalid::NoTenant(..) => "; correct the producer, or the place in `.tenant(..)`".to_owned(),
        Invalid::NoCreatedAt(_) => {
            "; correct the producer, or the handler's `created_at`".to_owned()
        }
        _ => String::new(),
    };
    format!("{}{remedy}", problem.text().as_str())
}
