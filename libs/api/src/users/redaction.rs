//! Removes users and issuers from the cluster's state, for callers who may read that state but are no administrators.
//!
//! Every response that contains a configuration, or describes its users or issuers, implements [`Redact`].

use plinth_system_config::{AccountChange, Recorded, SystemConfig, Tenancy};

use crate::config_change::ConfigChange;
use crate::coordinator::{Recoveries, RecoveryPlan};
use crate::diagnosis::FindingKind;
use crate::director::LiveLayout;
use crate::gateway::ClusterStatus;

/// A response that may name users, their grants, the hashes of their tokens and passwords, roles, or issuers.
pub trait Redact {
    /// Removes all of these.
    fn redact(&mut self);

    /// Removes the hashes of passwords. Unlike a token, a password may be guessed from its hash.
    fn hide_passwords(&mut self) {}
}

impl<S> Redact for SystemConfig<S> {
    fn redact(&mut self) {
        // Imports name the prefixes of tenants.
        self.backups.imported.clear();
        if self.backups.prefix_import().is_some() {
            self.backups.fence = None;
        }

        self.users.clear();
        // An issuer's mappings name users and people.
        self.issuers.clear();
        self.roles.clear();
        self.client_trust = None;
        self.tenancy = Tenancy::default();
    }

    fn hide_passwords(&mut self) {
        self.users.values_mut().for_each(|user| user.password = None);
    }
}

impl Redact for Recorded {
    fn redact(&mut self) {
        self.config.redact();
    }

    fn hide_passwords(&mut self) {
        self.config.hide_passwords();
    }
}

impl Redact for LiveLayout {
    fn redact(&mut self) {
        self.config.redact();
        self.recorded.redact();
    }

    fn hide_passwords(&mut self) {
        self.config.hide_passwords();
        self.recorded.hide_passwords();
    }
}

impl Redact for RecoveryPlan {
    fn redact(&mut self) {
        self.recorded.iter_mut().for_each(Redact::redact);
    }

    fn hide_passwords(&mut self) {
        self.recorded.iter_mut().for_each(Redact::hide_passwords);
    }
}

impl Redact for Recoveries {
    fn redact(&mut self) {
        for change in self.recoveries.iter_mut().flat_map(|recovery| &mut recovery.changes) {
            change.what = redact_stored(&change.what).to_owned();
        }
    }
}

impl Redact for ClusterStatus {
    fn redact(&mut self) {
        // The cause has the issuer's name, the URL of its keys, and which of them has leaked.
        for finding in self.findings.iter_mut().filter(|finding| finding.is(FindingKind::Issuer)) {
            finding.cause =
                "an identity provider's keys have a problem, which `plinth users issuer` shows"
                    .to_owned();
        }
        self.problems = self.findings.iter().map(ToString::to_string).collect();
    }
}

const USER_CHANGED: &str = "a user is changed";
const ROLE_CHANGED: &str = "a role is changed";
const ISSUER_CHANGED: &str = "an issuer is changed";

/// Returns the `description` of a change without the name of any user, role or issuer. The director's own changes have no
/// `change`, and name none.
#[must_use]
pub fn public_description<'a>(change: Option<&ConfigChange>, description: &'a str) -> &'a str {
    let Some(change) = change else { return description };
    match change {
        ConfigChange::User(_) => USER_CHANGED,
        ConfigChange::Issuer(_) => ISSUER_CHANGED,
        ConfigChange::Accounts(order) => match order.change {
            AccountChange::AddUser { .. }
            | AccountChange::RemoveUser { .. }
            | AccountChange::SetPassword { .. }
            | AccountChange::GrantRole { .. }
            | AccountChange::RevokeRole { .. } => USER_CHANGED,
            AccountChange::AddRole { .. }
            | AccountChange::RemoveRole { .. }
            | AccountChange::GrantRange { .. }
            | AccountChange::RevokeRange { .. } => ROLE_CHANGED,
            AccountChange::Enable { .. }
            | AccountChange::Disable
            | AccountChange::Install { .. } => description,
        },
        ConfigChange::Parameters(_)
        | ConfigChange::FormatLevel(_)
        | ConfigChange::Node(_)
        | ConfigChange::ClientTrust(_)
        | ConfigChange::Backup(_)
        | ConfigChange::Shards(_)
        | ConfigChange::Coordinators(_) => description,
    }
}

/// Returns the text for the coordinators' list of changes, which stores nothing else about a change.
///
/// A description keeps its names only if every release would redact it. A new wording therefore cannot disclose a name.
#[must_use]
pub fn stored_description<'a>(change: Option<&ConfigChange>, description: &'a str) -> &'a str {
    let public = public_description(change, description);
    if redact_stored(description) == public { description } else { public }
}

/// Redacts an entry of the coordinators' list of changes. These beginnings are part of the stored format.
fn redact_stored(entry: &str) -> &str {
    if entry.starts_with("user ") || entry.starts_with("the grants or limits of user ") {
        USER_CHANGED
    } else if entry.starts_with("role ") {
        ROLE_CHANGED
    } else if entry.starts_with("tokens from ") {
        ISSUER_CHANGED
    } else {
        entry
    }
}

#[cfg(test)]
mod tests {
    use plinth_system_config::{Amendment, TokenHash, User, UserChange};

    use super::*;
    use crate::issuers::ChangeIssuer;
    use crate::users::ChangeUser;

    #[test]
    fn only_changes_of_users_and_issuers_lose_their_descriptions() {
        for change in [
            UserChange::Add(User::default()),
            UserChange::Remove,
            UserChange::Token { hash: TokenHash([0; 32]), keep_last: false },
            UserChange::Amend(Amendment::default()),
        ] {
            let description = ChangeUser { name: "ada".parse().unwrap(), change }.describe();
            assert_eq!(redact_stored(&description), "a user is changed", "{description}");
        }

        let (user, role) = ("ada".parse().unwrap(), "payroll".to_owned());
        let grant = AccountChange::GrantRole { user, role: role.clone() };
        assert_eq!(redact_stored(&grant.describe()), "a user is changed");
        assert_eq!(redact_stored(&AccountChange::AddRole { role }.describe()), "a role is changed");

        let issuer = ChangeIssuer { name: "https://login.example".to_owned(), issuer: None };
        assert_eq!(redact_stored(&issuer.describe()), "an issuer is changed");
        assert_eq!(redact_stored("backup stops"), "backup stops");
    }

    #[test]
    fn no_wording_discloses_a_name() {
        let order = ChangeUser { name: "ada".parse().unwrap(), change: UserChange::Remove };
        let usual = order.describe();
        let change = ConfigChange::User(order);

        for (description, stored) in [(&*usual, &*usual), ("ada has left", "a user is changed")] {
            assert_eq!(public_description(Some(&change), description), "a user is changed");
            assert_eq!(stored_description(Some(&change), description), stored);
            assert_eq!(redact_stored(stored), "a user is changed");
        }
        assert_eq!(stored_description(None, "shard 1 is split"), "shard 1 is split");
    }
}
