//! Users: found by their tokens, counted by their requests, and changed by the administrator.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::extract::State;
use plinth_api::users::{
    AmendUser, CHANGE_USER, ChangeUser, ListedUser, NewUser, REFUSALS, UserToken,
    Users as ListedUsers,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_client::{Database, Topology};
use plinth_service::{
    Answer, Caller, Fails as _, Failure, Json, KnownUser, LED, Path, Query, Routes,
};
use plinth_system_config::{ANONYMOUS, Stamp, TokenHash, User, UserChange, by_token};
use plinth_types::{KeyRange, UserName};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep, timeout};
use utoipa_axum::routes;

use crate::cluster::CHANGE;
use crate::http::Gateway;
use crate::requester::{Requester, unknown};
use crate::signed_tokens::{self, SignedTokens};

/// What every user's token begins with: people and programs that look for leaked secrets know it by that.
const TOKEN_PREFIX: &str = "plinth-";
/// A user may send the requests of so much time at once.
const BURST: Duration = Duration::from_secs(1);
/// How long a gateway that has only just started is waited for.
const START: Duration = Duration::from_secs(1);
/// Each refusal delays a caller over its rate by this much more: an immediate answer would be followed by the next
/// request, and thousands of refusals a second take from the others.
const PENALTY: Duration = Duration::from_millis(10);
/// The longest such wait.
const MAX_PENALTY: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> Routes<Gateway> {
    Routes::new()
        .administrator(routes!(users, add).fails(LED).fails(REFUSALS))
        .administrator(routes!(amend, remove).fails(LED).fails(REFUSALS))
        .administrator(routes!(renew).fails(LED).fails(REFUSALS))
}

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

/// What a user of so many requests a second has sent.
struct Sent {
    /// When the requests that have come would all be due.
    due: Instant,
    /// How many were refused since it last sent few.
    refused: u32,
}

/// The users as this gateway knows them, and what they have sent to it.
#[derive(Default)]
pub(crate) struct Users {
    table: Mutex<Option<Arc<Table>>>,
    sent: Mutex<BTreeMap<UserName, Sent>>,
    signed: Mutex<SignedTokens>,
    /// Bytes that those have stored who may store only so much.
    stored: Mutex<BTreeMap<UserName, u64>>,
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

    /// Whose token it is, if its time is not over.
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

    fn find_hash(&self, topology: &Topology, hash: &TokenHash, now: u64) -> Option<KnownUser> {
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

    pub(crate) fn set_stored(&self, name: UserName, bytes: u64) {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).insert(name, bytes);
    }

    /// Whether a user has stored all that it may.
    fn is_full(&self, known: &KnownUser) -> bool {
        let stored = || self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        let reaches = |limit| stored().get(&known.name).is_some_and(|stored| *stored >= limit);
        known.user.storage_bytes.is_some_and(reaches)
    }

    /// Counts a request of a user of so many a second. Where there are too many, says how long to wait before that is
    /// answered.
    fn count(&self, name: &UserName, per_second: u32) -> Result<(), Duration> {
        let now = Instant::now();
        let mut all = self.sent.lock().unwrap_or_else(PoisonError::into_inner);
        let sent = all.entry(name.clone()).or_insert(Sent { due: now, refused: 0 });
        sent.due = sent.due.max(now);
        let ahead = sent.due - now;
        if ahead >= BURST {
            sent.refused = sent.refused.saturating_add(1);
            return Err(PENALTY.saturating_mul(sent.refused).min(MAX_PENALTY));
        }
        if ahead < BURST / 2 {
            sent.refused = 0;
        }
        sent.due += Duration::from_secs(1) / per_second.max(1);
        Ok(())
    }
}

fn hash(token: &[u8]) -> TokenHash {
    TokenHash(Sha256::digest(token).into())
}

impl Gateway {
    /// Identifies the requester. A caller without a token may do what everybody may.
    ///
    /// # Errors
    /// Nobody may do anything without one, or the caller has sent too many requests.
    pub(crate) async fn requester(
        &self,
        caller: Caller,
        user: Option<KnownUser>,
    ) -> Result<Requester, Failure> {
        let user = match (caller, user) {
            (_, Some(user)) => user,
            (Caller::Service | Caller::Administrator, None) => {
                return Ok(Requester::unlimited(caller));
            }
            (_, None) => {
                let Ok(topology) = self.known_topology(START).await else {
                    return Ok(Requester::unknown(caller));
                };
                match self.anonymous_in(&topology)?.into_user() {
                    Some(user) => user,
                    None => return Ok(Requester::unlimited(caller)),
                }
            }
        };
        self.counted(user).await
    }

    /// The requester for a caller without a token, once its permissions are known.
    ///
    /// # Errors
    /// Nothing, or it is not known in time.
    pub(crate) async fn anonymous_requester(&self, within: Duration) -> Result<Requester, Failure> {
        let topology = self.known_topology(within).await?;
        self.anonymous_in(&topology)
    }

    fn anonymous_in(&self, topology: &Topology) -> Result<Requester, Failure> {
        if topology.live.recorded.config.users.is_empty() {
            return Ok(Requester::unlimited(Caller::Anonymous));
        }
        let table = self.users().table(topology);
        let anonymous = table.by_name.values().find(|known| known.name.as_str() == ANONYMOUS);
        anonymous.cloned().map(Requester::limited).ok_or_else(|| {
            Failure::new(
                ErrorCode::Unauthenticated,
                "this cluster has users: send a token as `Authorization: Bearer …`",
            )
        })
    }

    /// A user whose request is counted.
    async fn counted(&self, user: KnownUser) -> Result<Requester, Failure> {
        if let Some(per_second) = user.user.requests_per_second
            && let Err(wait) = self.users().count(&user.name, per_second)
        {
            sleep(wait).await;
            let detail = format!("{} may send {per_second} requests a second here", user.name);
            return Err(Failure::new(ErrorCode::Overloaded, detail));
        }
        let is_full = self.users().is_full(&user);
        Ok(Requester::limited(user).with_storage(is_full))
    }

    /// Refuses to let a watch go on whose user may not any more, or whose token counts no more.
    pub(crate) fn may_still_watch(
        &self,
        requester: &Requester,
        range: &KeyRange,
    ) -> Result<(), Failure> {
        let Some(topology) = self.database().topology() else { return Ok(()) };
        let now = match requester.user().map(|known| known.user.tokens.first()) {
            Some(Some(token)) => {
                let user = self.users().find_hash(&topology, token, self.database().unix_ms());
                Requester::limited(user.ok_or_else(|| {
                    Failure::new(ErrorCode::Unauthenticated, "the token counts no more")
                })?)
            }
            None if !requester.is_anonymous() => return Ok(()),
            Some(None) | None => self.anonymous_in(&topology)?,
        };
        now.may_watch(range)
    }

    /// The same, waited for shortly.
    pub(crate) async fn started(&self) -> Result<Arc<Topology>, Failure> {
        self.known_topology(START).await
    }

    /// The topology, which lists the users. A gateway that has just started waits for it.
    async fn known_topology(&self, within: Duration) -> Result<Arc<Topology>, Failure> {
        if let Some(topology) = self.database().topology() {
            return Ok(topology);
        }
        let mut layouts = self.database().layouts();
        let known = timeout(within, layouts.wait_for(Option::is_some)).await;
        let known = known.ok().and_then(|known| known.ok()?.clone());
        known.ok_or_else(unknown)
    }

    async fn change_user(
        &self,
        name: UserName,
        change: UserChange,
    ) -> Result<Option<ListedUser>, Failure> {
        let order = ChangeUser { name, change };
        Ok(self.order(&CHANGE_USER, &order, CHANGE).await?.body.user)
    }

    /// A new token: 256 random bits, which nobody guesses.
    fn new_token(&self) -> (String, TokenHash) {
        let runtime = self.context().runtime();
        let mut token = TOKEN_PREFIX.to_owned();
        for _ in 0..2 {
            // Writing to a string never fails.
            let _ = write!(token, "{:032x}", runtime.random_u128());
        }
        let hash = hash(token.as_bytes());
        (token, hash)
    }
}

fn gone(user: Option<ListedUser>) -> Result<ListedUser, Failure> {
    user.ok_or_else(|| Failure::new(ErrorCode::NotFound, "the user was removed meanwhile"))
}

/// The users and what they may do. Tokens are not told.
#[utoipa::path(get, path = "/v1/users", operation_id = "list_users", tag = "users", responses((status = 200, body = ListedUsers)))]
async fn users(State(gateway): State<Gateway>) -> Answer<ListedUsers> {
    let topology = gateway.started().await?;
    Ok(Json(ListedUsers { users: ListedUser::all(&topology.live.recorded) }))
}

/// Adds a user, and tells its token, this once. From the first user on, a client without a token may only do what the user
/// `anonymous` may.
#[utoipa::path(
    post, path = "/v1/users", operation_id = "add_user", tag = "users", request_body = NewUser,
    responses((status = 200, description = "It is in storage. Other gateways know it within a second", body = UserToken))
)]
async fn add(State(gateway): State<Gateway>, Json(new): Json<NewUser>) -> Answer<UserToken> {
    let NewUser { name, grants, expires_unix_ms, requests_per_second, storage_bytes } = new;
    let (token, hash) = gateway.new_token();
    let is_anonymous = name.as_str() == ANONYMOUS;
    let tokens = if is_anonymous { Vec::new() } else { vec![hash] };
    let requests_per_second = requests_per_second.filter(|rate| *rate > 0);
    let storage_bytes = storage_bytes.filter(|bytes| *bytes > 0);
    let user = User { tokens, grants, expires_unix_ms, requests_per_second, storage_bytes };
    let user = gone(gateway.change_user(name, UserChange::Add(user)).await?)?;
    Ok(Json(UserToken { user, token: (!is_anonymous).then_some(token) }))
}

/// Grants a user more, revokes what it has, or limits its requests.
#[utoipa::path(
    patch, path = "/v1/users/{name}", operation_id = "amend_user", tag = "users",
    params(("name" = UserName, Path, description = "Such as billing")),
    request_body = AmendUser,
    responses((status = 200, description = "It is in storage. Other gateways know it within a second", body = ListedUser))
)]
async fn amend(
    State(gateway): State<Gateway>,
    Path(name): Path<UserName>,
    Json(amendment): Json<AmendUser>,
) -> Answer<ListedUser> {
    gone(gateway.change_user(name, UserChange::Amend(amendment)).await?).map(Json)
}

/// Removes a user: its tokens count no more.
#[utoipa::path(
    delete, path = "/v1/users/{name}", operation_id = "remove_user", tag = "users",
    params(("name" = UserName, Path, description = "Such as billing")),
    responses((status = 200, description = "It is in storage. Other gateways know it within a second", body = Nothing))
)]
async fn remove(State(gateway): State<Gateway>, Path(name): Path<UserName>) -> Answer<Nothing> {
    gateway.change_user(name, UserChange::Remove).await?;
    Ok(Json(Nothing {}))
}

/// How a token is replaced.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
struct RenewQuery {
    /// The last token goes on to count, until there is another new one: for programs that are told the new one later.
    #[serde(default)]
    #[param(required = false)]
    keep_last: bool,
}

/// Gives a user another token, and tells it, this once.
#[utoipa::path(
    post, path = "/v1/users/{name}/token", operation_id = "renew_token", tag = "users",
    params(("name" = UserName, Path, description = "Such as billing"), RenewQuery),
    responses((status = 200, description = "It is in storage. Other gateways know it within a second", body = UserToken))
)]
async fn renew(
    State(gateway): State<Gateway>,
    Path(name): Path<UserName>,
    Query(RenewQuery { keep_last }): Query<RenewQuery>,
) -> Answer<UserToken> {
    if name.as_str() == ANONYMOUS {
        let detail = "anonymous stands for callers without a token, and has none";
        return Err(Failure::new(ErrorCode::Unsatisfiable, detail));
    }
    let (token, hash) = gateway.new_token();
    let change = UserChange::Token { hash, keep_last };
    let user = gone(gateway.change_user(name, change).await?)?;
    Ok(Json(UserToken { user, token: Some(token) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_user_has_so_many_requests_a_second_and_a_second_at_once() {
        let users = Users::default();
        let (one, other) = ("one".parse().unwrap(), "other".parse().unwrap());
        let taken = |name: &UserName| (0..1_000).filter(|_| users.count(name, 50).is_ok()).count();
        assert_eq!(taken(&one), 50);
        assert_eq!(taken(&other), 50, "each is counted apart");
        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(taken(&one), 5);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(taken(&one), 50, "what was not used is not saved");
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_take_longer_until_the_flood_is_over() {
        let users = Users::default();
        let name = "flood".parse().unwrap();
        let wait = || (0..).find_map(|_| users.count(&name, 50).err());
        assert_eq!(wait(), Some(PENALTY));
        assert_eq!(
            (0..1_000).filter_map(|_| users.count(&name, 50).err()).max(),
            Some(MAX_PENALTY)
        );
        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(wait(), Some(MAX_PENALTY), "it goes on");
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(wait(), Some(PENALTY));
    }
}
