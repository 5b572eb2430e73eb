//! The limits of an import's request, and the refusals that its steps share. No I/O.

use plinth_api::ErrorCode;
use plinth_api::import::REVISION_LIMIT;
use plinth_data::errors::invalid;
use plinth_service::Failure;
use plinth_types::{KEY_LIMIT, Key, Version};

use super::row::delete_command;

/// The revisions that etcd may still reach after the import without meeting the cluster's.
const REVISION_MARGIN: u64 = 10_000_000;

/// Returns the version that the cluster must exceed to continue an etcd at `revision`.
pub fn version_floor(revision: Version) -> Result<Version, Failure> {
    let limit = REVISION_LIMIT.minus(REVISION_MARGIN);
    if revision > limit {
        return Err(invalid("revision", format!("must be at most {limit}, but is {revision}")));
    }
    Ok(revision.plus(REVISION_MARGIN))
}

/// Checks the prefix of an import or an export.
pub fn check_prefix(prefix: &Key) -> Result<(), Failure> {
    if prefix.is_system() || prefix.0.len() > KEY_LIMIT {
        let detail = format!("must have at most {KEY_LIMIT} bytes, and not begin with \\xff");
        return Err(invalid("prefix", detail));
    }
    Ok(())
}

pub(super) fn fence_lost(prefix: Option<&Key>) -> Failure {
    refused(&format!(
        "the import has lost its fence, as after a manual recovery, so clients can see \
         its partial keys; stop them, run `{}`, and import again",
        delete_command(prefix)
    ))
}

pub(super) fn refused(detail: &str) -> Failure {
    Failure::new(ErrorCode::Unsatisfiable, detail)
}
