//! Removes users and issuers from the cluster's state, for callers who may read that state but are no administrators.
//!
//! Every response that contains a configuration, or describes its users or issuers, implements [`Redact`].

use plinth_system_config::{Recorded, SystemConfig};

use crate::coordinator::{Recoveries, RecoveryPlan};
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
        self.users.clear();
        // An issuer's mappings name users and people.
        self.issuers.clear();
        self.roles.clear();
        self.client_trust = None;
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
            change.what = redact_change(&change.what).to_owned();
        }
    }
}

impl Redact for ClusterStatus {
    fn redact(&mut self) {
        // The cause has the issuer's name, the URL of its keys, and which of them has leaked.
        for finding in self.findings.iter_mut().filter(|finding| finding.kind == "issuer") {
            finding.cause =
                "an identity provider's keys have a problem, which `plinth users issuer` shows"
                    .to_owned();
            finding.nodes.clear();
        }
        self.problems = self.findings.iter().map(ToString::to_string).collect();
    }
}

/// Returns the description of a configuration change without the name of any user, role or issuer.
///
/// This goes by the text, because the coordinators have stored nothing else about the changes of earlier releases.
#[must_use]
pub fn redact_change(description: &str) -> &str {
    if description.starts_with("user ") || description.starts_with("the grants or limits of user ")
    {
        "a user is changed"
    } else if description.starts_with("role ") {
        "a role is changed"
    } else if description.starts_with("tokens from ") {
        "an issuer is changed"
    } else {
        description
    }
}

#[cfg(test)]
mod tests {
    use plinth_system_config::{AccountChange, Amendment, TokenHash, User, UserChange};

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
            assert_eq!(redact_change(&description), "a user is changed", "{description}");
        }

        let (user, role) = ("ada".parse().unwrap(), "payroll".to_owned());
        let grant = AccountChange::GrantRole { user, role: role.clone() };
        assert_eq!(redact_change(&grant.describe()), "a user is changed");
        assert_eq!(redact_change(&AccountChange::AddRole { role }.describe()), "a role is changed");

        let issuer = ChangeIssuer { name: "https://login.example".to_owned(), issuer: None };
        assert_eq!(redact_change(&issuer.describe()), "an issuer is changed");
        assert_eq!(redact_change("backup stops"), "backup stops");
    }
}
