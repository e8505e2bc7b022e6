//! The two versions of each service, and the messages that each of them handles.

pub(crate) const PAYMENTS: &str = "payments";
pub(crate) const REFUNDS: &str = "refunds";

/// The consumer of the local messages, and their destination.
pub(crate) const MAILER: &str = "mailer";

/// Returns the type of the local messages that a message causes.
pub(crate) fn notice_type(message: usize) -> &'static str {
    Version::New.notices()[usize::from(message.is_multiple_of(3))]
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Version {
    #[default]
    Old,
    /// Adds a source, and a type on the existing source.
    New,
}

/// A source and a type. Each topic has its own handler.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Topic {
    #[default]
    Payment,
    /// Differs from a payment only in its source.
    Refund,
    /// Differs from a payment only in its type.
    Fee,
}

/// Each version reads a source from its own queue, so that the step decides which process gets a delivery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Queue {
    pub(crate) version: Version,
    pub(crate) source: &'static str,
}

impl Version {
    pub(crate) const ALL: [Self; 2] = [Self::Old, Self::New];

    pub(crate) fn other(self) -> Self {
        match self {
            Self::Old => Self::New,
            Self::New => Self::Old,
        }
    }

    pub(crate) fn topics(self) -> &'static [Topic] {
        match self {
            Self::Old => &[Topic::Payment],
            Self::New => &[Topic::Payment, Topic::Refund, Topic::Fee],
        }
    }

    /// Returns the types that this version of the mailer takes.
    pub(crate) fn notices(self) -> &'static [&'static str] {
        match self {
            Self::Old => &["letter"],
            Self::New => &["letter", "call"],
        }
    }

    pub(crate) fn queues(self) -> impl Iterator<Item = Queue> {
        let sources: &[_] = match self {
            Self::Old => &[PAYMENTS],
            Self::New => &[PAYMENTS, REFUNDS],
        };
        sources.iter().map(move |source| Queue {
            version: self,
            source,
        })
    }
}

impl Topic {
    pub(crate) fn handler(self) -> &'static str {
        match self {
            Self::Payment => "book_payment",
            Self::Refund => "book_refund",
            Self::Fee => "book_fee",
        }
    }

    pub(crate) fn sources(self) -> &'static [&'static str; 1] {
        match self {
            Self::Payment | Self::Fee => &[PAYMENTS],
            Self::Refund => &[REFUNDS],
        }
    }

    pub(crate) fn types(self) -> &'static [&'static str; 1] {
        match self {
            Self::Payment | Self::Refund => &["settled"],
            Self::Fee => &["charged"],
        }
    }
}

impl Queue {
    pub(crate) fn name(self, consumer: &str) -> String {
        format!("{consumer}-{:?}-{}", self.version, self.source)
    }

    pub(crate) fn carries(self, topic: Topic) -> bool {
        self.version.topics().contains(&topic) && topic.sources().contains(&self.source)
    }
}
