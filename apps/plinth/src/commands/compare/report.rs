//! Collects the results of a comparison in bounded memory, and prints them.

use plinth_api::import::comparison::Difference;
use serde_json::json;

use crate::connection::request::Refused;
use crate::output::progress::counted;
use crate::output::{ErrorKind, say};
use crate::shared::stop::{Stop, require_complete};

/// The numbers of items that either store has. Users and roles are those of etcd.
#[derive(Default)]
pub(super) struct Compared {
    pub(super) keys: u64,
    pub(super) leases: u64,
    pub(super) users: u64,
    pub(super) roles: u64,
}

pub(super) struct Report {
    pub(super) compared: Compared,
    /// The first differences, up to `limit`.
    named: Vec<Difference>,
    limit: usize,
    differences: u64,
    /// The reasons why parts could not be compared.
    gaps: Vec<String>,
}

impl Report {
    pub(super) fn new(limit: usize) -> Report {
        let compared = Compared::default();
        Report { compared, named: Vec::new(), limit, differences: 0, gaps: Vec::new() }
    }

    pub(super) fn extend(&mut self, differences: impl IntoIterator<Item = Difference>) {
        for difference in differences {
            self.differences += 1;
            if self.named.len() < self.limit {
                self.named.push(difference);
            }
        }
    }

    pub(super) fn add_gap(&mut self, reason: &str) {
        self.gaps.push(reason.to_owned());
    }

    /// Prints the report, and fails unless both stores are known to be equal.
    pub(super) fn conclude(self, is_json: bool) -> Result<(), Stop> {
        let Compared { keys, leases, users, roles } = self.compared;
        let differences = counted(self.differences, "difference");
        if is_json {
            say(&json!({
                "equal": self.differences == 0 && self.gaps.is_empty(),
                "keys": keys,
                "leases": leases,
                "users": users,
                "roles": roles,
                "difference_count": self.differences,
                "differences": self.named,
                "gaps": self.gaps,
            }));
        } else {
            for difference in &self.named {
                say(difference);
            }
            say(&format!(
                "compared {}, {}, {} and {}: {differences}",
                counted(keys, "key"),
                counted(leases, "lease"),
                counted(users, "user"),
                counted(roles, "role")
            ));
        }

        if self.differences == 0 {
            return require_complete(self.gaps);
        }
        let mut message = format!("etcd and the cluster have {differences}");
        for gap in &self.gaps {
            message += &format!("\nnot compared: {gap}");
        }
        if self.differences > self.named.len() as u64 {
            message += "\nhint: --limit names more of them";
        }
        Err(Refused::of_kind(ErrorKind::ConditionFailed, message).into())
    }
}
