//! Turns a backup's entries into the mutations of a `direct` restore. No I/O.
//!
//! A prefix restore must know which keys had a lease at the restored version, in bounded memory. So it also replays their
//! lease rows, into `\xff/backup/leased/`, and finally removes the keys that are listed there.

use plinth_system_config::backup::{Restore, Target};
use plinth_types::{BACKUP_KEYS, KEY_LIMIT, Key, KeyRange, Mutation};

use crate::Error;
use crate::format::{Action, Entry};

fn leased_prefix() -> Key {
    Key::from([BACKUP_KEYS, b"leased/"].concat())
}

pub(super) fn leased_rows() -> KeyRange {
    KeyRange::of_prefix(&leased_prefix())
}

/// Returns the restored key that one of [`leased_rows`] stands for.
pub(super) fn leased_key(target: &Target, row: &Key) -> Key {
    moved(row, &leased_prefix(), &target.into)
}

/// Returns the ranges of the backup that a restore needs, sorted.
pub(super) fn ranges(restore: &Restore) -> Vec<KeyRange> {
    match &restore.target {
        None => vec![KeyRange::all()],
        Some(Target { range: Some(range), .. }) => {
            std::iter::once(range.clone()).chain(range.rows(Key::lease_row)).collect()
        }
        Some(Target { prefix, .. }) => {
            vec![KeyRange::of_prefix(prefix), KeyRange::of_prefix(&prefix.lease_row())]
        }
    }
}

/// Returns the mutation that repeats an entry with its version and fields.
pub(super) fn exact(Entry { key, version, action }: Entry) -> Mutation {
    let changed = version.filter(|_| !key.is_system());
    match action {
        Action::Set(value) => Mutation::Restore { key, value: Some(value), changed },
        Action::SetRow(value, fields) => Mutation::restore(key, fields.row(value, changed)),
        Action::Clear => Mutation::Restore { key, value: None, changed: None },
        Action::ClearUntil(end) => Mutation::ClearRange(KeyRange::new(key, end)),
    }
}

/// Returns the mutation for an entry, or `None` if the restore does not include it.
pub(super) fn mutation(restore: &Restore, entry: Entry) -> Result<Option<Mutation>, Error> {
    let Some(target) = &restore.target else { return Ok(Some(exact(entry))) };
    let Entry { key, action, .. } = entry;
    let Some((key, action)) = clipped(target, key, action) else { return Ok(None) };
    let (prefix, into) = match key.is_system() {
        false => (target.prefix.clone(), target.into.clone()),
        true => (target.prefix.lease_row(), leased_prefix()),
    };
    let mutation = match action {
        Action::ClearUntil(end) => {
            let Some(part) = KeyRange::new(key, end).intersection(&KeyRange::of_prefix(&prefix))
            else {
                return Ok(None);
            };
            let inner_end = part.to.filter(|to| {
                to.0.starts_with(&prefix.0) && Some(to) != KeyRange::of_prefix(&prefix).to.as_ref()
            });
            let to =
                inner_end.map(|to| moved(&to, &prefix, &into)).or(KeyRange::of_prefix(&into).to);
            Mutation::ClearRange(KeyRange { from: moved(&part.from, &prefix, &into), to })
        }
        _ if !key.0.starts_with(&prefix.0) => return Ok(None),
        Action::Set(value) | Action::SetRow(value, _) => {
            Mutation::Set { key: moved(&key, &prefix, &into), value }
        }
        Action::Clear => Mutation::Clear { key: moved(&key, &prefix, &into) },
    };
    let range = mutation.range();
    if range.from.0.len() > KEY_LIMIT || range.from.is_system() != into.is_system() {
        return Err(bad_name());
    }
    // Without a prefix before them, keys from \xff on would be the system's. Any that existed were refused above.
    Ok(Some(match mutation {
        Mutation::ClearRange(range) => {
            Mutation::ClearRange(range.intersection(&KeyRange::of_prefix(&into)).unwrap_or(range))
        }
        mutation => mutation,
    }))
}

/// Returns the part of an entry that lies in the target's range, or in the lease rows of that range.
fn clipped(target: &Target, key: Key, action: Action) -> Option<(Key, Action)> {
    let range = match &target.range {
        None => return Some((key, action)),
        Some(range) if key.is_system() => range.rows(Key::lease_row)?,
        Some(range) => range.clone(),
    };
    match action {
        Action::ClearUntil(end) => {
            let KeyRange { from, to } = KeyRange::new(key, end).intersection(&range)?;
            Some((from, Action::ClearUntil(to?)))
        }
        action => range.contains(key.as_bytes()).then_some((key, action)),
    }
}

pub(super) fn bad_name() -> Error {
    let why = "a key is too long or reserved with the new prefix (choose another --into)";
    Error::Refused(why.to_owned())
}

/// Replaces a key's prefix.
pub(super) fn moved(key: &Key, prefix: &Key, into: &Key) -> Key {
    Key::from([into.as_bytes(), key.as_bytes().get(prefix.0.len()..).unwrap_or_default()].concat())
}

#[cfg(test)]
mod tests {
    use plinth_types::Version;

    use super::*;

    fn map(prefix: &str, into: &str, key: Key, action: Action) -> Option<Mutation> {
        let restore = Restore {
            id: String::new(),
            location: Default::default(),
            timeline: String::new(),
            snapshot: 0,
            last_segment: 0,
            point: Default::default(),
            config_object: String::new(),
            version_floor: Version::ZERO,
            target: Some(Target {
                prefix: prefix.into(),
                into: into.into(),
                overwrite: false,
                range: None,
            }),
            standby: None,
        };
        mutation(&restore, Entry { key, version: Some(Version(7)), action }).unwrap()
    }

    #[test]
    fn cleared_ranges_are_clipped_and_moved() {
        let clear = |prefix, into, from: &str, to: Key| match map(
            prefix,
            into,
            from.into(),
            Action::ClearUntil(to),
        ) {
            Some(Mutation::ClearRange(range)) => Some(range),
            other => other.map(|it| panic!("{it:?}")),
        };
        let range = |from: &str, to: &str| Some(KeyRange::new(from.into(), to.into()));
        assert_eq!(clear("b/", "x/", "b/1", "b/5".into()), range("x/1", "x/5"));
        assert_eq!(clear("b/", "x/", "a", "b/5".into()), range("x/", "x/5"));
        assert_eq!(clear("b/", "x/", "b/1", "c".into()), range("x/1", "x0"));
        assert_eq!(clear("b/", "x/", "a", "b/".into()), None);
        assert_eq!(clear("", "x/", "", b"\xff"[..].into()), range("x/", "x0"));
        assert_eq!(clear("b/", "", "a", "c".into()), Some(KeyRange::user_keys()));
    }

    #[test]
    fn only_the_prefix_and_its_lease_rows_are_restored() {
        let set =
            |key: Key| map("b/", "x/", key, Action::Set("v".into())).map(|it| it.range().from);
        assert_eq!(set("b/1".into()), Some("x/1".into()));
        assert_eq!(set("c/1".into()), None);
        assert_eq!(set(Key::from("b/1").lease_row()), Some(b"\xff/backup/leased/1"[..].into()));
        assert_eq!(set(Key::from("c/1").lease_row()), None);
        assert_eq!(set(b"\xff/leases/id/1"[..].into()), None);
    }
}
