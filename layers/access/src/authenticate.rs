//! Creates tokens and finds the users that they identify.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use plinth_api::ErrorCode;
use plinth_api::users::TOKEN_PREFIX;
use plinth_client::Topology;
use plinth_jwt::{Naming, TokenUser};
use plinth_runtime::Runtime;
use plinth_service::{BearerToken, Failure, KnownUser, Proof};
use plinth_system_config::{
    Authentication, Feature, Grant, Permission, Rights, Stamp, TokenHash, User,
};
use plinth_types::{Key, UserName};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::known_config::KnownConfig;
use super::openness::Openness;
use super::sessions;
use super::signed_tokens::SignedTokens;

/// The users of a configuration.
struct Table {
    of: Stamp,
    /// True if this gateway serves callers without credentials, and lets them manage users.
    is_open: bool,
    by_token: BTreeMap<TokenHash, UserName>,
    /// Filled at each user's first request, because merging the roles of all users could stall every request.
    by_name: BTreeMap<UserName, OnceLock<KnownUser>>,
}

impl Table {
    fn new(topology: &Topology, openness: &Openness) -> Table {
        let config = &topology.live.recorded.config;
        let (mut by_token, mut by_name) = (BTreeMap::new(), BTreeMap::new());
        for (name, user) in &config.users {
            by_token.extend(user.tokens.iter().map(|hash| (*hash, name.clone())));
            by_name.insert(name.clone(), OnceLock::new());
        }
        Table { of: config.stamp(), is_open: openness.serves_anonymous(config), by_token, by_name }
    }

    /// Returns a user of `topology`, from which this table was made.
    fn get(&self, topology: &Topology, name: &UserName, proof: Proof) -> Option<KnownUser> {
        let config = &topology.live.recorded.config;
        debug_assert_eq!(config.stamp(), self.of);
        let user = config.users.get(name)?;

        let known = self.by_name.get(name)?.get_or_init(|| {
            let rights = match config.authentication {
                Authentication::Off => unchecked_rights(user, self.is_open),
                Authentication::Automatic | Authentication::On => {
                    let mut rights = Rights::of(user, &config.roles);
                    if !rights.is_root
                        && let Some(start) = config.tenancy.history_starts.get(name)
                    {
                        rights.history_start = *start;
                    }
                    rights
                }
            };
            let user = Arc::new(config.with_resolved_limits(user));
            KnownUser { name: name.clone(), user, rights: Arc::new(rights), proof: Proof::Name }
        });
        Some(KnownUser { proof, ..known.clone() })
    }
}

/// Returns a user's rights while authentication is switched off. The user keeps its identity, and so its idempotency keys.
///
/// In an open cluster, a token allows no less than its absence. In a closed one it allows all keys, but not the management
/// of users, by which its holder could keep that access after authentication is switched on again.
fn unchecked_rights(user: &User, is_open: bool) -> Rights {
    let grants = [Permission::Read, Permission::Write, Permission::Watch]
        .map(|permission| Grant { permission, prefix: Key::default() });
    let with_all_keys = User { grants: grants.into(), ..User::default() };

    let mut rights = Rights::of(&with_all_keys, &BTreeMap::new());
    rights.is_root = is_open || user.is_root();
    rights
}

/// An index of the current configuration's users, and the keys of its issuers.
pub(crate) struct Users {
    table: Mutex<Option<Arc<Table>>>,
    openness: Openness,
    pub(super) signed: SignedTokens,
}

impl Users {
    pub(super) fn new(signed: SignedTokens, openness: Openness) -> Users {
        Users { table: Mutex::default(), openness, signed }
    }

    fn table(&self, topology: &Topology) -> Arc<Table> {
        let mut held = self.table.lock();
        let stamp = topology.live.recorded.config.stamp();
        match &*held {
            Some(table) if table.of == stamp => Arc::clone(table),
            _ => Arc::clone(held.insert(Arc::new(Table::new(topology, &self.openness)))),
        }
    }

    /// Returns the user of a valid token.
    pub(crate) fn find(
        &self,
        config: &KnownConfig,
        token: &[u8],
        arrived: Instant,
        now: u64,
    ) -> Result<Option<KnownUser>, Failure> {
        // After this refusal, the server waits until the configuration is fresh, and asks again. The request's arrival
        // counts, because on a busy machine the freshness can lapse again before the request has its turn.
        let fresh = || config.topology().filter(|_| config.is_fresh_at(arrived));

        if token.starts_with(TOKEN_PREFIX.as_bytes()) {
            let topology = fresh().ok_or_else(unknown)?;
            Ok(self.find_hash(&topology, &token_hash(token), now))
        } else if plinth_jwt::is_jwt(token) {
            let topology = fresh().ok_or_else(unknown)?;
            self.find_signed(&topology, BearerToken(token.into()), now).map(Some)
        } else {
            Ok(None)
        }
    }

    /// Returns the user of a JWT, according to the issuer's current keys and mappings.
    pub(super) fn find_signed(
        &self,
        topology: &Topology,
        token: BearerToken,
        now: u64,
    ) -> Result<KnownUser, Failure> {
        let TokenUser { name, naming } = self.signed.authenticate(&token.0, now)?;

        // A login service may let anyone register any name. An upgraded cluster refuses such subjects only once its level is
        // raised, so that its operator can add the mappings first.
        let is_strict = topology.live.recorded.config.supports(Feature::ClosedByDefault);
        let cause = match self.table(topology).get(topology, &name, Proof::SignedToken(token)) {
            _ if is_strict && naming == Naming::Unmapped => {
                format!(
                    "its subject {name} is mapped to no user; see `plinth users issuer add --map`"
                )
            }
            Some(known) if is_strict && naming != Naming::Mapped && known.user.is_root() => {
                format!(
                    "the user {name} administers or has the role root, and so needs a mapping; add the issuer with `--map {name}={name}`"
                )
            }
            Some(known) if is_current(&known, now) => return Ok(known),
            Some(_) => format!("the user {name} has expired"),
            None => format!("there is no user {name}; add the user, or map the subject to another"),
        };
        Err(Failure::new(ErrorCode::Unauthenticated, format!("the token is valid, but {cause}")))
    }

    pub(super) fn find_hash(
        &self,
        topology: &Topology,
        hash: &TokenHash,
        now: u64,
    ) -> Option<KnownUser> {
        let table = self.table(topology);
        let known = table.get(topology, table.by_token.get(hash)?, Proof::Token(*hash));
        known.filter(|known| is_current(known, now))
    }

    /// Returns the user with this name, unless it has expired.
    pub(super) fn find_name(
        &self,
        topology: &Topology,
        name: &UserName,
        now: u64,
    ) -> Option<KnownUser> {
        self.table(topology).get(topology, name, Proof::Name).filter(|known| is_current(known, now))
    }

    /// Returns the user of a session, unless the session has ended.
    pub(super) fn find_session(
        &self,
        topology: &Topology,
        name: &UserName,
        credential: &str,
        now: u64,
    ) -> Option<KnownUser> {
        let known = self.table(topology).get(topology, name, Proof::Session);
        known.filter(|known| {
            is_current(known, now) && sessions::credential(&known.user) == credential
        })
    }

    /// Returns the user of a call that began with a session. The call outlasts that session, unless the user is removed,
    /// expires or gets another password.
    pub(super) fn continue_session(
        &self,
        topology: &Topology,
        earlier: &KnownUser,
        now: u64,
    ) -> Option<KnownUser> {
        let known = self.table(topology).get(topology, &earlier.name, Proof::Session)?;
        let is_same =
            known.user.salt == earlier.user.salt && known.user.password == earlier.user.password;
        (is_same && is_current(&known, now)).then_some(known)
    }

    pub(super) fn by_name(&self, topology: &Topology, name: &str) -> Option<KnownUser> {
        let name: UserName = name.parse().ok()?;
        self.table(topology).get(topology, &name, Proof::Name)
    }
}

fn is_current(known: &KnownUser, now_unix_ms: u64) -> bool {
    known.user.expires_unix_ms.is_none_or(|expires| now_unix_ms < expires)
}

/// Returns the hash under which the cluster stores a token.
#[must_use]
pub fn token_hash(token: &[u8]) -> TokenHash {
    TokenHash(Sha256::digest(token).into())
}

pub(crate) fn unknown() -> Failure {
    Failure::new(ErrorCode::NotReady, "this gateway does not know the cluster's users yet")
}

/// Creates a token of 256 random bits, and the hash that the cluster stores.
pub fn new_token(runtime: &Runtime) -> (String, TokenHash) {
    let mut token = TOKEN_PREFIX.to_owned();
    for _ in 0..2 {
        // Writing to a string never fails.
        let _ = write!(token, "{:032x}", runtime.random_u128());
    }
    let hash = token_hash(token.as_bytes());
    (token, hash)
}
