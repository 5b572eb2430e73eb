//! Decides whether this gateway serves anonymous callers while the cluster checks no users. No I/O.
//!
//! A new cluster has no users, and `curl` on the same machine should work at once. A stranger on the network must not find
//! it so, or it could take the keys and add a user of its own. The configuration's switch therefore decides:
//!
//! | switch | gateway on loopback | gateway that other machines can reach |
//! |---|---|---|
//! | never set | serves them | refuses them, from format level 28 on |
//! | off | serves them | serves them |
//!
//! `require_credentials`, `--etcd-client-ca` and `--users-file` ask for protection, so each of them overrules the switch. A
//! node without a secret can protect nothing, and listens beyond loopback only with `--insecure`, so it counts as opened.

use std::net::SocketAddr;

use plinth_api::ErrorCode;
use plinth_service::Failure;
use plinth_system_config::{Feature, SystemConfig};
use plinth_types::ServiceRef;

type Config = SystemConfig<ServiceRef>;

/// The facts about a gateway that decide, together with the configuration, whether it serves anonymous callers.
#[derive(Clone, Copy, Debug)]
pub struct Openness {
    /// The address of one of the gateway's ports that other machines can reach, if there is one.
    pub public_address: Option<SocketAddr>,
    /// True if the gateway has the cluster's secret.
    pub has_secret: bool,
    /// True if the gateway runs with `--etcd-client-ca`.
    pub has_client_ca: bool,
    /// True if the node has `--users-file`. Anonymous callers are then refused while the cluster
    /// checks no users.
    pub expects_users: bool,
}

/// Why a gateway refuses anonymous callers, although the cluster checks no users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Closure {
    ClientCa,
    Parameter,
    UsersFile,
    Reachable,
}

impl Openness {
    /// Returns true if a caller without credentials may use all keys at this gateway.
    pub fn serves_anonymous(&self, config: &Config) -> bool {
        !config.checks_users() && self.closure(config).is_none()
    }

    /// Returns true if only its public address would close this gateway in a cluster whose switch was never set.
    pub const fn closes_by_default(&self) -> bool {
        self.public_address.is_some()
            && self.has_secret
            && !self.has_client_ca
            && !self.expects_users
    }

    /// Returns true if the gateway's address, or `--users-file`, is all that protects the keys.
    pub fn stands_in_for_users(&self, config: &Config) -> bool {
        self.expects_users || self.closure(config) == Some(Closure::Reachable)
    }

    pub(super) fn closure(&self, config: &Config) -> Option<Closure> {
        if self.has_client_ca {
            Some(Closure::ClientCa)
        } else if config.parameters.require_credentials != 0 {
            Some(Closure::Parameter)
        } else if self.expects_users {
            Some(Closure::UsersFile)
        } else if self.closes_by_default()
            && config.is_undecided()
            && config.supports(Feature::ClosedByDefault)
        {
            Some(Closure::Reachable)
        } else {
            None
        }
    }
}

impl Closure {
    /// Returns the cause and the remedies.
    pub(super) const fn explanation(self) -> &'static str {
        match self {
            Closure::ClientCa => {
                "this gateway runs with --etcd-client-ca, so it refuses anonymous callers: send the administrator's token as \
                 `Authorization: Bearer …`, or add a user with `plinth users add`"
            }
            Closure::Parameter => {
                "this cluster has require_credentials=1, as after any gateway has run with --etcd-client-ca, so it refuses \
                 anonymous callers: send the administrator's token as `Authorization: Bearer …`, or add a user with \
                 `plinth users add`"
            }
            Closure::UsersFile => {
                "this node runs with --users-file, but its cluster checks no users, so it refuses anonymous callers: add the \
                 file's users with `plinth users apply`, or run `plinth users disable` and restart the node without the flag \
                 to serve everyone"
            }
            Closure::Reachable => {
                "other machines can reach this gateway, so it refuses anonymous callers: send the administrator's token as \
                 `Authorization: Bearer …`, add a user with `plinth users add`, or open the cluster to everyone with \
                 `plinth users disable`"
            }
        }
    }

    pub(super) fn refusal(self) -> Failure {
        Failure::new(ErrorCode::Unauthenticated, self.explanation())
    }
}

#[cfg(test)]
mod tests {
    use plinth_system_config::{Authentication, decode_stored};

    use super::*;

    const LOCAL: Openness = Openness {
        public_address: None,
        has_secret: true,
        has_client_ca: false,
        expects_users: false,
    };

    fn without_users(format_level: u32, authentication: Authentication) -> Config {
        let stored =
            include_bytes!("../../../libs/system-config/tests/golden/config-level-11.json");
        let config: Config = decode_stored(stored).unwrap();
        Config { users: [].into(), format_level, authentication, ..config }
    }

    #[test]
    fn a_reachable_gateway_serves_anonymous_callers_only_on_request() {
        use Authentication::{Automatic, Off, On};

        let public = Openness { public_address: "0.0.0.0:4000".parse().ok(), ..LOCAL };
        let insecure = Openness { has_secret: false, ..public };
        let with_file = Openness { expects_users: true, ..LOCAL };
        for (level, switch, expected) in [
            (27, Automatic, [true, true, true, false]),
            (28, Automatic, [true, false, true, false]),
            (28, Off, [true, true, true, false]),
            (28, On, [false; 4]),
        ] {
            let config = without_users(level, switch);
            let served =
                [LOCAL, public, insecure, with_file].map(|it| it.serves_anonymous(&config));
            assert_eq!(served, expected, "level {level}, {switch:?}");
        }
    }
}
