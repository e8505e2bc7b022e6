//! Reads and identifies a message for a subscription that this process lacks, as the recorded build would.

use std::time::SystemTime;

use inbox_core::__internal::stored_id;
use inbox_core::{Envelope, MessageId};

use super::builds::{Builds, Named, further};
use crate::db::{BuildRecord, Received, RecordedPlace, RecordedSubscription};
use crate::settings::Format;

/// A message for an absent consumer.
pub(crate) struct Absent {
    pub(crate) build: Named,
    pub(crate) subscription: RecordedSubscription,
    /// The message as that build reads it.
    pub(crate) received: Received,
    /// `None` if only that build can identify the message, if it would dead-letter it, or if its consumer has moved.
    pub(crate) identity: Option<Identity>,
}

/// The values that a build would store with a message.
pub(crate) struct Identity {
    pub(crate) id: MessageId,
    pub(crate) created_at: Option<SystemTime>,
    pub(crate) ordering_key: Option<String>,
    pub(crate) not_before: Option<SystemTime>,
}

impl Builds {
    /// Returns a message's absent consumers. Usually there are none.
    pub(super) fn absent_for(&self, received: &Received) -> Vec<Absent> {
        let found = self.find(&received.original, |build| {
            let view = self.view(&build.1, received);
            let read = view.as_ref().unwrap_or(received);
            let (own_type, its_type) =
                (received.envelope().type_name(), read.envelope().type_name());
            let further = further(
                &self.own,
                own_type.as_deref(),
                &build.1,
                its_type.as_deref(),
            )?;
            let absent = further.into_iter().map(|subscription| Absent {
                build: Named::clone(build),
                subscription: subscription.clone(),
                received: read.clone(),
                identity: view
                    .as_ref()
                    .filter(|_| !self.has_moved(&build.1, subscription))
                    .and_then(|it| identify(subscription, it.envelope())),
            });
            Some(absent.collect())
        });
        found.unwrap_or_default()
    }

    /// Returns a message as another build reads it, or `None` if that takes code that this process lacks.
    pub(crate) fn view(&self, build: &BuildRecord, received: &Received) -> Option<Received> {
        let (own, format) = (&self.own.format, &build.format);
        if !format.is_understood() || !build.unknown.is_empty() || format.id_origin != own.id_origin
        {
            return None;
        }
        if format == own {
            return Some(received.clone());
        }
        let places = |all: &Vec<RecordedPlace>| all.iter().map(|it| it.0.clone()).collect();
        let mut view = Received::new(received.original.clone());
        let without_transform = Format {
            message_type: format.message_type.as_ref().map(places),
            key: format.key.as_ref().map(places),
            max_decompressed_size: format.max_decompressed_size,
            ..Format::new()
        };
        (!format.has_transform && without_transform.apply_places(&mut view).is_ok()).then_some(view)
    }
}

/// Returns `None` if the subscription cannot take the message as it is.
pub(crate) fn identify(
    subscription: &RecordedSubscription,
    envelope: &Envelope,
) -> Option<Identity> {
    if !subscription.is_understood() {
        return None;
    }
    let RecordedSubscription {
        tenant,
        created_at,
        not_before,
        key,
        ..
    } = subscription;
    let tenant = tenant
        .as_ref()
        .map(|it| envelope.tenant_in(&it.0))
        .transpose()
        .ok()?;
    let places = Vec::from_iter(subscription.id.iter().map(|it| it.0.clone()));
    let id = envelope
        .identify(&places, subscription.scope.as_deref(), tenant.as_ref())
        .ok()?;
    let key = key.as_ref().and_then(|it| envelope.text_in(&it.0));
    if subscription.requires_key && key.is_none() {
        return None;
    }
    let created_at = created_at
        .as_ref()
        .map(|it| envelope.created_at(&it.0, &id));
    let not_before = not_before.as_ref().map(|it| envelope.not_before(&it.0));
    Some(Identity {
        created_at: created_at.transpose().ok()?,
        ordering_key: key.map(|key| match id.tenant() {
            None => key.into_owned(),
            tenant => stored_id(&key, tenant).into_owned(),
        }),
        not_before: not_before.transpose().ok()?.flatten(),
        id,
    })
}
