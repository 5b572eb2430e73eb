//! Creates tokens and finds the users that they identify.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, PoisonError};

use plinth_api::ErrorCode;
use plinth_client::{Database, Topology};
use plinth_runtime::Runtime;
use plinth_service::{Failure, KnownUser};
use plinth_system_config::{Stamp, TokenHash, User, by_token};
use plinth_types::UserName;
use sha2::{Digest as _, Sha256};

use super::signed_tokens::{self, SignedTokens};

/// The prefix of every user token, by which secret scanners recognize one.
const TOKEN_PREFIX: &str = "plinth-";

/// The users of a configuration.
struct Table {
    of: Stamp,
    by_token: BTreeMap<TokenHash, KnownUser>,
    by_name: BTreeMap<UserName, KnownUser>,
}

impl Table {
    fn new(topology: &Topology) -> Table {
        let config = &topology.live.recorded.config;
        let known = |name: &UserName, user: &User| KnownUser {
            name: name.clone(),
            user: Arc::new(user.clone()),
        };
        // With the one token that it is known by: what was begun with that ends when it counts no more.
        let users = by_token(&config.users).into_iter();
        let by_token = users
            .map(|(hash, (name, user))| (hash, known(&name, &User { tokens: vec![hash], ..user })));
        let by_token = by_token.collect();
        let by_name = config.users.iter().map(|(name, user)| (name.clone(), known(name, user)));
        Table { of: config.stamp(), by_token, by_name: by_name.collect() }
    }
}

/// An index of the current configuration's users, and a cache of verified signed tokens.
#[derive(Default)]
pub(crate) struct Users {
    table: Mutex<Option<Arc<Table>>>,
    signed: Mutex<SignedTokens>,
}

impl Users {
    fn table(&self, topology: &Topology) -> Arc<Table> {
        let mut held = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = topology.live.recorded.config.stamp();
        match &*held {
            Some(table) if table.of == stamp => Arc::clone(table),
            _ => Arc::clone(held.insert(Arc::new(Table::new(topology)))),
        }
    }

    /// Returns the user of a valid token.
    pub(crate) fn find(
        &self,
        database: &Database,
        token: &[u8],
    ) -> Result<Option<KnownUser>, Failure> {
        let is_signed = signed_tokens::has_form(token);
        if !is_signed && !token.starts_with(TOKEN_PREFIX.as_bytes()) {
            return Ok(None);
        }
        let topology = database.topology().ok_or_else(unknown)?;
        let (hash, now) = (hash(token), database.unix_ms());
        let known = self.find_hash(&topology, &hash, now);
        if known.is_some() || !is_signed {
            return Ok(known);
        }
        let issuers = &topology.live.recorded.config.issuers;
        let Some(signed) = signed_tokens::verify(token, issuers, now)? else { return Ok(None) };
        let user = signed.user.clone();
        self.signed.lock().unwrap_or_else(PoisonError::into_inner).add(hash, signed, now);
        let known = self.find_hash(&topology, &hash, now);
        let unknown = || {
            let detail = format!("the token is right, but there is no user {user} here");
            Failure::new(ErrorCode::Unauthenticated, detail)
        };
        known.ok_or_else(unknown).map(Some)
    }

    pub(super) fn find_hash(
        &self,
        topology: &Topology,
        hash: &TokenHash,
        now: u64,
    ) -> Option<KnownUser> {
        let table = self.table(topology);
        let known = match table.by_token.get(hash) {
            Some(known) => known.clone(),
            None => {
                let signed = self.signed.lock().unwrap_or_else(PoisonError::into_inner);
                let issuers = &topology.live.recorded.config.issuers;
                let known = table.by_name.get(signed.user(hash, issuers, now)?)?;
                let user = User { tokens: vec![*hash], ..User::clone(&known.user) };
                KnownUser { name: known.name.clone(), user: Arc::new(user) }
            }
        };
        let counts = known.user.expires_unix_ms.is_none_or(|expires| now < expires);
        counts.then_some(known)
    }

    pub(super) fn by_name(&self, topology: &Topology, name: &str) -> Option<KnownUser> {
        self.table(topology).by_name.values().find(|known| known.name.as_str() == name).cloned()
    }
}

fn hash(token: &[u8]) -> TokenHash {
    TokenHash(Sha256::digest(token).into())
}

pub(crate) fn unknown() -> Failure {
    Failure::new(ErrorCode::NotReady, "this gateway does not know the cluster's users yet")
}

/// Creates a token of 256 random bits, and the hash that the cluster stores.
pub(crate) fn new_token(runtime: &Runtime) -> (String, TokenHash) {
    let mut token = TOKEN_PREFIX.to_owned();
    for _ in 0..2 {
        // Writing to a string never fails.
        let _ = write!(token, "{:032x}", runtime.random_u128());
    }
    let hash = hash(token.as_bytes());
    (token, hash)
}
