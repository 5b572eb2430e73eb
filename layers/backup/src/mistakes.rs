//! Recognizes a valid request for a restore that is unlikely to be meant. The command line and the gateway both refuse it.

use plinth_api::backup::RestoreRequest;
use plinth_types::Key;

/// Returns `from` or `to` if that bound is a backup's URL, which the sender has taken for the backup to restore.
///
/// Keys may be URLs too. That is assumed if the request names its backup, or if its prefix or other bound is also one.
#[must_use]
pub fn bound_with_url(request: &RestoreRequest) -> Option<&'static str> {
    if request.location.is_some() || is_backup_url(&request.prefix) {
        return None;
    }

    let is_url = |bound: &Option<Key>| bound.as_ref().is_some_and(is_backup_url);
    match (is_url(&request.from), is_url(&request.to)) {
        (true, false) => Some("from"),
        (false, true) => Some("to"),
        _ => None,
    }
}

/// Returns true if the restore replaces every key of the cluster, as it does when a variable for its target is empty.
#[must_use]
pub fn replaces_all_keys(request: &RestoreRequest) -> bool {
    let target = request.into.as_ref().unwrap_or(&request.prefix);
    let has_start = request.from.as_ref().is_some_and(|from| !from.as_bytes().is_empty());
    let is_unbounded = target.as_bytes().is_empty() && !has_start && request.to.is_none();
    is_unbounded && request.overwrite && !request.dry_run
}

/// Any scheme counts, since the backup's may be misspelled or unsupported.
fn is_backup_url(key: &Key) -> bool {
    let key = key.as_bytes();
    let scheme = key.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
    key.starts_with(b"file:/") || (scheme > 0 && key[scheme..].starts_with(b"://"))
}
