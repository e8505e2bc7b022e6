//! Erases the payloads of a message or a tenant.

use std::collections::{BTreeSet, HashSet};
use std::iter;

use super::validate::{check_filter, check_names_consumers, check_selects_messages};
use super::{Admin, AdminError, CanChange, Filter, Role};
use crate::db::{Erasable, InboxDatabase, Search, messages_with_ids, published_locally};

/// The number of keys read per query. It is large, because a search by tenant scans the table.
const SEARCH_SIZE: usize = 100_000;

/// The number of rows erased per transaction.
const BATCH_SIZE: usize = 200;

/// The number of local messages whose published messages one statement looks for.
const CAUSES_PER_FILTER: usize = 1000;

const SUBJECT: &str = "a message to erase";

const INTERRUPTED: &str =
    "a message has arrived or changed during the erasure; let it finish, and erase again";

/// The filters that together select the rows to erase.
pub(super) struct Selection {
    /// The operator's messages, and those that they have published.
    pub(super) messages: Filter,
    /// The messages that local ones among them have published in turn.
    pub(super) later: Vec<Filter>,
    /// The stored ids of local ones that a message outside the selection has too. A published message records only
    /// the id of its cause, so nothing tells which of them has published it.
    pub(super) ambiguous: BTreeSet<String>,
}

impl Selection {
    pub(super) const fn of(messages: Filter) -> Self {
        Self {
            messages,
            later: Vec::new(),
            ambiguous: BTreeSet::new(),
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Filter> {
        iter::once(&self.messages).chain(&self.later)
    }
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Counts the rows that [`erase`](Self::erase) would change.
    ///
    /// # Errors
    ///
    /// Returns the same errors as `erase`, except for [`AdminError::NoConsumer`]. It returns
    /// [`AdminError::PartlyErased`] only if there is nothing else to erase.
    pub async fn count_erasable(&self, filter: &Filter) -> Result<u64, AdminError> {
        let selection = self.select_erasable(filter).await?;
        self.check_finished(&selection).await?;
        let count = self.count_with_content(&selection).await?;
        if count == 0 {
            self.check_nothing_left(filter, &selection, 0).await?;
        }
        Ok(count)
    }

    /// Permanently erases the data of finished messages, and returns the number of rows changed.
    ///
    /// This removes their payloads, headers, ordering keys, error texts and step results, and those of the messages
    /// that they published. It continues through the messages that local ones have published in turn. Claims stay, so a
    /// copy is still a duplicate. An erased message cannot run again. See
    /// [Finding and erasing messages](crate::guide::finding) for the data that remains.
    ///
    /// The filter needs `message_ids`, `tenant`, or both. Ids without a tenant select the messages of every tenant.
    /// It also needs [`all_consumers`](Filter::all_consumers), because no consumer may keep a copy of erased data,
    /// and supports `as_of`. If a message has only just run, the call waits a few seconds for the next report of its
    /// consumer's processes, because that may quote its error.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::Unfinished`], and erases nothing, if a selected message or one that it published is
    /// waiting, running, unsent or an open dead letter. A message that has begun a [step](crate::Steps) is also
    /// unfinished until it is processed or dead-lettered, or has had no attempt for a day.
    ///
    /// Returns [`AdminError::PartlyErased`] if the tables may still hold some of the data afterward, for example in a
    /// dead letter without an id, or because a message has run again during the call. It is safe to repeat.
    ///
    /// Also returns an error if the filter is incomplete or has an unsupported condition, or if a statement fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::admin::{Admin, AdminError, Filter};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let rows = admin.as_operator("ada").erase(&Filter::new().all_consumers().tenant("acme")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn erase(&self, filter: &Filter) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        let selection = &self.select_erasable(filter).await?;
        self.check_finished(selection).await?;
        check_names_consumers(filter)?;
        let work = async {
            let mut erased = 0;
            match self.erase_all(selection, &mut erased).await {
                Err(AdminError::Unfinished { .. } | AdminError::Busy { .. }) if erased > 0 => {
                    let left = vec![INTERRUPTED.to_owned()];
                    return Err(AdminError::PartlyErased { erased, left });
                }
                result => result?,
            }
            self.check_nothing_left(filter, selection, erased).await?;
            Ok(erased)
        };
        let action = format!("erase payloads ({})", selection.messages);
        self.audited(action, work, |count| format!("{count} erased"))
            .await
    }

    /// Adds the number of rows to `total`, even if it fails later.
    async fn erase_all(&self, selection: &Selection, total: &mut u64) -> Result<(), AdminError> {
        for table in Erasable::ALL {
            for part in selection.all() {
                self.erase_from(table, part, selection, total).await?;
            }
            // No replay or rerun can start from here on. One that has already started still needs its step results.
            if table == Erasable::Messages {
                self.check_finished(selection).await?;
            }
        }
        Ok(())
    }

    async fn erase_from(
        &self,
        table: Erasable,
        filter: &Filter,
        selection: &Selection,
        total: &mut u64,
    ) -> Result<(), AdminError> {
        let names = Db::table_names(self.statements());
        loop {
            let search = self.read(|conn, statements| {
                Box::pin(table.rows::<Db>(conn, *statements, filter, SEARCH_SIZE))
            });
            let (rows, before) = (search.await?, *total);
            for batch in rows.chunks(BATCH_SIZE) {
                let erasing = self.write(SUBJECT, move |session, _| {
                    Box::pin(async move {
                        if table == Erasable::Messages {
                            session.messages().release_keys(batch).await?;
                        }
                        table.erase::<Db>(session.tx(), names, batch).await
                    })
                });
                *total += erasing.await?;
            }
            // A row has changed since the search, so it may still have its content.
            if *total - before < rows.len() as u64 {
                self.check_finished(selection).await?;
                return Err(AdminError::busy(SUBJECT, None));
            }
            if rows.len() < SEARCH_SIZE {
                return Ok(());
            }
        }
    }

    async fn select_erasable(&self, filter: &Filter) -> Result<Selection, AdminError> {
        check_filter(
            filter,
            "erasing payloads",
            &[&["message_ids", "tenant", "as_of"]],
        )?;
        check_selects_messages(filter)?;
        let mut selection = Selection::of(self.resolve_ids(filter).await?);
        let (mut unread, mut selected) = (vec![selection.messages.clone()], HashSet::new());
        while let Some(parents) = unread.pop() {
            let search = self.read(|conn, statements| {
                Box::pin(published_locally::<Db>(conn, *statements, &parents))
            });
            let mut found = search.await?;
            found.retain(|message| selected.insert(message.clone()));
            let ids = Vec::from_iter(BTreeSet::from_iter(found.into_iter().map(|(id, _)| id)));
            for ids in ids.chunks(CAUSES_PER_FILTER) {
                let search = self.read(|conn, statements| {
                    Box::pin(messages_with_ids::<Db>(conn, *statements, ids))
                });
                let others = search
                    .await?
                    .into_iter()
                    .filter(|it| !selected.contains(it));
                selection
                    .ambiguous
                    .retain(|id| ids.binary_search(id).is_err());
                selection.ambiguous.extend(others.map(|(id, _)| id));
                let mut ids = ids.to_vec();
                ids.retain(|id| !selection.ambiguous.contains(id));
                if !ids.is_empty() {
                    let mut published = Filter::published_by(&ids);
                    published.as_of = filter.as_of;
                    selection.later.push(published.clone());
                    unread.push(published);
                }
            }
        }
        Ok(selection)
    }

    pub(super) async fn count_with_content(
        &self,
        selection: &Selection,
    ) -> Result<u64, AdminError> {
        let mut count = 0;
        for filter in selection.all() {
            for table in Erasable::ALL {
                count += self
                    .read(|conn, statements| Box::pin(table.count::<Db>(conn, *statements, filter)))
                    .await?;
            }
        }
        Ok(count)
    }

    async fn check_finished(&self, selection: &Selection) -> Result<(), AdminError> {
        for filter in selection.all() {
            let search = self.read(|conn, statements| {
                Box::pin(Search::<Db>::new(conn, *statements, filter).unfinished())
            });
            let records = search.await?;
            if !records.is_empty() {
                return Err(AdminError::Unfinished { records });
            }
        }
        Ok(())
    }
}
