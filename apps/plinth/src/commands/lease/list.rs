//! `plinth lease list`.

use std::cmp::Reverse;

use plinth_api::leases::{LeaseList, ListedLease};
use serde_json::json;

use super::flags::LeaseListArgs;
use crate::flags::{AskArgs, KeyArgs};
use crate::output::cells::{key, optional, text};
use crate::output::{duration, listing, note, say};
use crate::shared::reports::{PAGE_ROWS, Query};
use crate::shared::stop::Stop;

const PATH: &str = "/v1/leases";

/// Prints leases, or the holder and the waiters of one lock.
pub(crate) fn list(ask: &AskArgs, args: &LeaseListArgs) -> Result<(), Stop> {
    let mut list = fetch(ask, args)?;
    if ask.json {
        say(&json!(list));
        return Ok(());
    }

    if list.leases.is_empty() {
        say(&match (&args.lock, &args.prefix) {
            (Some(_), _) => "no lease holds this lock",
            (_, Some(_)) => "no key with this prefix has a lease",
            _ => "there are no leases that you may see",
        });
    } else {
        // The gateway orders one lock's queue itself.
        if args.lock.is_none() {
            group_by_lock(&mut list.leases);
        }
        say(&listing(
            ["LEASE", "USER", "CLIENT", "AGE", "LEFT", "TTL", "LOCK OR KEYS"],
            list.leases.iter().map(row),
        ));
    }

    if list.cursor.is_some() {
        note!("plinth: there may be more leases; raise --limit, or use --prefix");
    }
    if list.prefix_has_data {
        note!(
            "plinth: warning: ordinary keys are stored below the lock's name, so etcd's clients cannot acquire it, and waiters may be missing"
        );
    }
    Ok(())
}

/// Reads pages up to the limit. A page may be empty without being the last.
fn fetch(ask: &AskArgs, args: &LeaseListArgs) -> Result<LeaseList, Stop> {
    let common = KeyArgs { ask: ask.clone(), escaped: args.escaped };
    if args.lock.is_some() {
        return Ok(Query::new(PATH).with_key("lock", args.lock.as_deref(), &common)?.fetch(ask)?);
    }

    let query = Query::new(PATH).with_key("prefix", args.prefix.as_deref(), &common)?;
    let (mut leases, mut cursor) = (Vec::new(), None);
    loop {
        let rows = PAGE_ROWS.min(args.limit as usize - leases.len());
        let page: LeaseList =
            query.clone().with("limit", Some(rows)).with("cursor", cursor).fetch(ask)?;
        leases.extend(page.leases);
        if page.cursor.is_none() || leases.len() >= args.limit as usize {
            return Ok(LeaseList { leases, ..page });
        }
        cursor = page.cursor;
    }
}

/// Sorts leases by their lock, with the holder before its waiters. Leases without a lock follow in their given order.
fn group_by_lock(leases: &mut [ListedLease]) {
    leases.sort_by_key(|lease| {
        let age = Reverse(lease.age_seconds);
        let place = lease.lock.as_ref().map(|lock| (lock.name.clone(), !lock.holds, age));
        (place.is_none(), place)
    });
}

fn row(lease: &ListedLease) -> [String; 7] {
    let label = lease.lock.as_ref().and_then(|lock| lock.label.as_deref());
    let client = match (label, lease.address.as_deref()) {
        (Some(label), Some(address)) => text(&format!("{label} ({address})")),
        (label, address) => optional(label.or(address)),
    };
    let purpose = match &lease.lock {
        Some(lock) if lock.holds => format!("holds {}", key(&lock.name)),
        Some(lock) => format!("waits for {}", key(&lock.name)),
        None => {
            let more = lease.more_keys.then(|| "...".to_owned());
            lease.keys.iter().map(key).chain(more).collect::<Vec<_>>().join(", ")
        }
    };

    [
        optional(lease.lease.map(|id| id.to_string()).as_deref()),
        optional(
            lease.user.as_deref().map(|user| if user == "*" { "(administrator)" } else { user }),
        ),
        client,
        optional(lease.age_seconds.map(duration).as_deref()),
        duration(lease.remaining_seconds),
        duration(lease.ttl.seconds()),
        purpose,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holder_of_each_lock_precedes_its_waiters() {
        let lease = |lock: Option<(&str, bool)>| -> ListedLease {
            let lock = lock.map(|(name, holds)| json!({"name": name, "holds": holds}));
            let lease = json!({"api": "http", "ttl": "5s", "remaining_seconds": 1, "keys": ["k"],
                "more_keys": false, "lock": lock});
            serde_json::from_value(lease).unwrap()
        };
        let mut leases =
            [None, Some(("b", false)), Some(("a", true)), Some(("b", true))].map(lease);

        group_by_lock(&mut leases);
        let purposes = leases.map(|lease| row(&lease)[6].clone());
        assert_eq!(purposes, ["holds a", "holds b", "waits for b", "k"]);
    }
}
