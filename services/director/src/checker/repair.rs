//! Has a storage replace a damaged value with the copy of another member.
//!
//! A pass does this before it records damage, so a replica that can be repaired is not rebuilt.
//! The pass then repeats the read that had failed, which also verifies the repair.

use std::time::Duration;

use plinth_api::check::{CheckPass, DamageKind, REPAIR, RepairRequest};
use plinth_types::Key;

use super::vote::Member;
use super::{passes, peer};
use crate::epoch::context::EpochContext;

/// Leaves the storage the time to ask several members that do not respond.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if `member` has repaired a value of the key from one of the `sources`.
pub(super) async fn repair(
    ctx: &EpochContext,
    pass: &CheckPass,
    member: &Member,
    key: &Key,
    sources: &[Member],
) -> bool {
    let Some(status) = ctx.check.current() else { return false };
    let Some(target) = peer(ctx, &member.service) else { return false };
    if !passes::may_repair(&status, pass, member.store) {
        return false;
    }

    // A member that differs from the others could spread its data.
    let differs = |source: &Member| {
        let mut known = status.damaged.iter();
        known.any(|damage| damage.store == source.store && damage.kind > DamageKind::Unreadable)
    };
    let sources = sources.iter().filter(|source| source.store != member.store && !differs(source));
    let sources: Vec<_> = sources.filter_map(|source| peer(ctx, &source.service)).collect();
    if sources.is_empty() {
        return false;
    }

    let request =
        RepairRequest { epoch: ctx.epoch, store: member.store, key: key.clone(), sources };
    match ctx.call(&target, REPAIR, &request, REPAIR_TIMEOUT).await {
        Ok(response) if response.is_repaired => {
            ctx.check.update(|status| passes::record_repair(status, member));
            true
        }
        Ok(_) => false,
        // A storage of release 0.5.0 lacks the endpoint, and is rebuilt instead.
        Err(error) => {
            tracing::warn!(service = %member.service, %error, "a replica cannot repair a value");
            false
        }
    }
}
