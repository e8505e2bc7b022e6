//! Separates the tenant from stored ids and ordering keys, for display.

use inbox_core::__internal::StoredId;

/// Takes the tenant's place in the id of an `invalid_tenant` dead letter. It is not a valid tenant, so such a row can
/// be found by its id without blocking another message.
pub(crate) const UNKNOWN_TENANT: &str = " ";

/// Splits a valid stored id into the producer's id and the tenant.
pub(crate) fn id_and_tenant(stored: &str) -> (String, Option<String>) {
    let (id, tenant) = StoredId::from_encoded(stored).split();
    (id.to_owned(), tenant.map(str::to_owned))
}

/// Removes `tenant` from an ordering key or an unvalidated id. Text that only resembles the stored form is unchanged.
pub(in crate::db) fn without_tenant(stored: &str, tenant: Option<&str>) -> String {
    let (plain, found) = StoredId::from_encoded(stored).split();
    let is_stored_form = found == tenant.or(Some(UNKNOWN_TENANT));
    if is_stored_form { plain } else { stored }.to_owned()
}
