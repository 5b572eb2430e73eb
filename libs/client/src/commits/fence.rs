//! Keeps a gateway's transactions out of the keys that an import or a prefix restore is writing.
//!
//! A gateway checks the fence when it admits a request, but the commit may come seconds later: after further requests of an
//! interactive transaction, a wait in a queue, or a recovery. So each attempt at a commit is checked again, against the
//! topology whose epoch it names. An epoch that began behind a fence therefore commits nothing that the fence forbids.
//!
//! Raw commits and the removal of ended leases are not checked. The import and the restore consist of the former, and allow
//! for the latter.
//!
//! A read-only cluster relies on the same check of each attempt, but exempts no client and no kind of commit.

use plinth_api::{ErrorCode, Problem, read_only};
use plinth_system_config::backup::{Backups, Fence};
use plinth_types::{KeyRange, Mutation};

use crate::error::ClientError;

/// Refuses to change users' keys or leases in a read-only cluster. Backups and snapshots still write their own rows.
pub(crate) fn check_writable(backups: &Backups, mutations: &[Mutation]) -> Result<(), ClientError> {
    if backups.read_only.is_none() {
        return Ok(());
    }

    for mutation in mutations {
        let range = mutation.range();
        if !range.from.is_system() || KeyRange::lease_keys().intersection(&range).is_some() {
            return Err(ClientError::Refused(Box::new(read_only::refusal())));
        }
    }
    Ok(())
}

/// Refuses mutations that the fence forbids.
pub(crate) fn check(fence: Option<&Fence>, mutations: &[Mutation]) -> Result<(), ClientError> {
    let Some(fence) = fence else { return Ok(()) };
    let target = fence.keys();

    // The import of a whole etcd also owns the leases, whose rows are not in its range.
    let detail = if matches!(fence, Fence::Import(_)) && fence.is_whole() {
        "an import of etcd has not finished; see `plinth status`"
    } else if mutations.iter().any(|it| target.intersection(&it.range()).is_some()) {
        "some of these keys are being restored from a backup (see `plinth backup status`), or imported"
    } else {
        return Ok(());
    };
    Err(ClientError::Refused(Box::new(Problem::new(ErrorCode::NotReady, detail))))
}

#[cfg(test)]
mod tests {
    use plinth_system_config::backup::{Import, Location, Point, Restore, Target};
    use plinth_types::{Key, Version};

    use super::*;

    fn allows(fence: Option<&Fence>, mutation: Mutation) -> bool {
        check(fence, &[mutation]).is_ok()
    }

    #[test]
    fn an_import_fences_every_commit_and_a_restore_only_its_target() {
        let clear = |key: &str| Mutation::Clear { key: key.into() };
        assert!(allows(None, clear("b/1")));

        let import = Fence::Import(Import::new(1, Point::default(), None));
        let lease = Mutation::Clear { key: Key::from_static(b"\xff/leases/1") };
        assert!(!allows(Some(&import), clear("b/1")));
        assert!(!allows(Some(&import), lease.clone()));

        let tenant = Fence::Import(Import::new(1, Point::default(), Some("b/".into())));
        assert!(!allows(Some(&tenant), clear("b/1")));
        assert!(allows(Some(&tenant), clear("a/1")));
        assert!(allows(Some(&tenant), lease.clone()));

        let target =
            Target { prefix: "a/".into(), into: "b/".into(), overwrite: true, range: None };
        let restore = Fence::Restore(Restore {
            id: "1".to_owned(),
            location: Location::default(),
            timeline: String::new(),
            snapshot: 0,
            last_segment: 0,
            point: Point::default(),
            config_object: String::new(),
            version_floor: Version::ZERO,
            target: Some(target),
        });
        assert!(!allows(Some(&restore), clear("b/1")));
        assert!(!allows(Some(&restore), Mutation::ClearRange(KeyRange::user_keys())));
        assert!(allows(Some(&restore), clear("a/1")));
        assert!(allows(Some(&restore), lease));
    }
}
