//! Recovers facts from the sentences of a 0.4.0 gateway, which does not send them as fields.
//!
//! Delete this module once the command line need not work against 0.4.0. The patterns are that release's wording, and must not
//! follow later changes.

use crate::connection::request::Refused;

/// Returns the fact `lease` of a `not_found`: the id of the lease that has ended.
pub(super) fn ended_lease(refused: &Refused) -> Option<&str> {
    let (_, rest) = refused.message.split_once("there is no lease ")?;
    Some(rest.split_once(':')?.0)
}
