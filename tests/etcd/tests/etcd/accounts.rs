//! Sends the same Auth calls and guarded requests to a real etcd and to Plinth, and compares every result.
//!
//! `PLINTH_TEST_SEED` selects another random sequence.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use etcd_client::{
    AlarmAction, AlarmType, Client, Compare, CompareOp, DeleteOptions, Error, GetOptions,
    LeaseGrantOptions, LeaseStatus, LeaseTimeToLiveOptions, Permission, PermissionType, PutOptions,
    RoleRevokePermissionOptions, Txn, TxnOp, UserAddOptions, WatchOptions,
};
use plinth_test_etcd::{Etcd, Plinth};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::Outcome;
use crate::cases::block_on;

const STEPS: usize = 1_000;
/// The caller who never logs in.
const NOBODY: &str = "nobody";
/// Plinth stores the last two names in an escaped form.
const USERS: [&str; 4] = ["root", "ann", "Bob B", "anonymous"];
/// A user who never gets a role.
const GUEST: &str = "guest";
const ROLES: [&str; 4] = ["root", "one", "two", "tenant/3"];
const PASSWORDS: [&str; 2] = ["first", " second "];
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// The ranges of grants. Their first keys differ, because etcd otherwise adds a grant that it should replace.
const GRANTED: [Range; 7] =
    [("a", ""), ("b", "d"), ("c", "e"), ("d", "f"), ("e", "\0"), ("\0", "\0"), ("f", "a")];
/// The ranges of requests. Only the last has no end.
const REQUESTED: [Range; 7] =
    [("a", ""), ("c", ""), ("a", "c"), ("b", "d"), ("b", "f"), ("d", "e"), ("d", "\0")];

type Name = &'static str;
type Range = (Name, Name);

#[derive(Clone, Copy, Debug)]
enum Step {
    Auth(AuthCall),
    Keys(KeyCall),
    Lease(LeaseCall, i64),
    Cluster(ClusterCall),
}

#[derive(Clone, Copy, Debug)]
enum AuthCall {
    LogIn(Name),
    Enable,
    Disable,
    UserAdd(Name, Option<Name>),
    UserDelete(Name),
    UserPassword(Name, Name),
    UserGrant(Name, Name),
    UserRevoke(Name, Name),
    UserGet(Name),
    UserList,
    RoleAdd(Name),
    RoleDelete(Name),
    RoleGrant(Name, PermissionType, Range),
    RoleRevoke(Name, Range),
    RoleGet(Name),
    RoleList,
}

#[derive(Clone, Copy, Debug)]
enum KeyCall {
    Get(Range),
    Put(Name, bool),
    Delete(Range, bool),
    Txn(Name, Name),
    /// A put with a lease or with `prev_kv`, in a nested Txn.
    NestedPut(Name, bool, i64),
    Watch(Range),
}

#[derive(Clone, Copy, Debug)]
enum LeaseCall {
    Grant,
    Attach(Name),
    Keys,
    Renew,
    List,
    Revoke,
}

#[derive(Clone, Copy, Debug)]
enum ClusterCall {
    Members,
    Alarms,
    Disarm,
    /// Compacts at a revision in the future, which leaves the history alone.
    Compact,
}

/// Draws steps, and acts like a client that logs in again when it is told to.
struct Script {
    random: StdRng,
    passwords: BTreeMap<Name, Name>,
    /// The steps that come next, last first.
    pending: Vec<(Name, Step)>,
}

impl Script {
    /// Begins with one tenant and authentication on, so that few steps are spent on getting there.
    fn new(seed: u64) -> Script {
        let set_up = [
            AuthCall::UserAdd("root", Some(PASSWORDS[0])),
            AuthCall::UserGrant("root", "root"),
            AuthCall::UserAdd("ann", Some(PASSWORDS[1])),
            AuthCall::UserAdd(GUEST, Some(PASSWORDS[0])),
            AuthCall::RoleAdd("one"),
            AuthCall::RoleGrant("one", PermissionType::Readwrite, GRANTED[1]),
            AuthCall::UserGrant("ann", "one"),
            AuthCall::Enable,
        ];
        let pending = set_up.into_iter().rev().map(|call| (NOBODY, Step::Auth(call))).collect();
        Script { random: StdRng::seed_from_u64(seed), passwords: BTreeMap::new(), pending }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }

    fn next_step(&mut self) -> (Name, Step) {
        if let Some(step) = self.pending.pop() {
            return step;
        }

        let anyone = self.pick(&[
            NOBODY, "root", "ann", "ann", "ann", USERS[2], USERS[2], USERS[3], GUEST, GUEST,
        ]);
        let (key, other, range) = (self.pick(&KEYS), self.pick(&KEYS), self.pick(&REQUESTED));
        let (with_previous, lease) = (self.pick(&[false, true]), self.pick(&[1, 2]));
        let step = match self.random.random_range(0..125) {
            0..35 => return ("root", Step::Auth(self.auth_call())),
            35..43 => Step::Auth(self.auth_call()),
            43..45 => Step::Auth(AuthCall::LogIn(self.pick(&PASSWORDS))),
            45..57 => Step::Keys(KeyCall::Get(range)),
            57..67 => Step::Keys(KeyCall::Put(key, with_previous)),
            67..72 => Step::Keys(KeyCall::Delete(range, with_previous)),
            72..77 => Step::Keys(KeyCall::Txn(key, other)),
            // etcd 3.5.30 checks only the first key of a watch without an end.
            77..82 => Step::Keys(KeyCall::Watch(self.pick(&REQUESTED[..6]))),
            82..87 => Step::Lease(LeaseCall::Grant, lease),
            87..94 => Step::Lease(LeaseCall::Attach(key), lease),
            94..97 => Step::Lease(LeaseCall::Keys, lease),
            97..100 => Step::Lease(LeaseCall::Revoke, lease),
            100..107 => Step::Lease(LeaseCall::Renew, lease),
            107..112 => Step::Lease(LeaseCall::List, lease),
            112..118 => Step::Keys(KeyCall::NestedPut(key, with_previous, lease)),
            _ => Step::Cluster(self.pick(&[
                ClusterCall::Members,
                ClusterCall::Alarms,
                ClusterCall::Disarm,
                ClusterCall::Compact,
            ])),
        };
        (anyone, step)
    }

    fn auth_call(&mut self) -> AuthCall {
        let (user, password, range) =
            (self.pick(&USERS), self.pick(&PASSWORDS), self.pick(&GRANTED));
        // Users with the root role are refused nothing, so it is rare.
        let role = if self.random.random_bool(0.1) { ROLES[0] } else { self.pick(&ROLES[1..]) };
        let access =
            self.pick(&[PermissionType::Read, PermissionType::Write, PermissionType::Readwrite]);

        match self.random.random_range(0..100) {
            0..10 => AuthCall::Enable,
            10..12 => AuthCall::Disable,
            12..20 => AuthCall::UserAdd(user, Some(password)),
            20..21 => AuthCall::UserAdd("", Some(password)),
            // Without a password, root could never log in again.
            21..23 => AuthCall::UserAdd(self.pick(&USERS[2..]), None),
            23..27 => AuthCall::UserDelete(user),
            27..31 => AuthCall::UserPassword(user, password),
            31..45 => AuthCall::UserGrant(user, role),
            45..51 => AuthCall::UserRevoke(user, role),
            51..56 => AuthCall::UserGet(user),
            56..58 => AuthCall::UserList,
            58..65 => AuthCall::RoleAdd(role),
            65..66 => AuthCall::RoleAdd(""),
            66..69 => AuthCall::RoleDelete(role),
            69..85 => AuthCall::RoleGrant(role, access, range),
            85..93 => AuthCall::RoleRevoke(role, range),
            93..98 => AuthCall::RoleGet(role),
            _ => AuthCall::RoleList,
        }
    }

    fn observe(&mut self, caller: Name, step: Step, result: &Result<String, String>) {
        match (step, result) {
            (
                Step::Auth(
                    AuthCall::UserAdd(user, Some(password))
                    | AuthCall::UserPassword(user, password),
                ),
                Ok(_),
            ) => {
                self.passwords.insert(user, password);
            }
            (_, Err(error))
                if error.contains("invalid auth token") || error.contains("user name is empty") =>
            {
                let password = self.passwords.get(caller).copied().unwrap_or(PASSWORDS[0]);
                self.pending.push((caller, Step::Auth(AuthCall::LogIn(password))));
            }
            // Root was removed or lost its role while authentication was off, which would otherwise stay so for long.
            (_, Err(error)) if error.contains("root user does not") => {
                let add = AuthCall::UserAdd("root", Some(PASSWORDS[0]));
                let repair = [AuthCall::Enable, AuthCall::UserGrant("root", "root"), add];
                self.pending.extend(repair.map(|call| (NOBODY, Step::Auth(call))));
            }
            _ => {}
        }
    }
}

/// One connection for each caller, which keeps the token of its last login.
struct Callers(BTreeMap<Name, Client>);

impl Callers {
    async fn connect(url: &str) -> anyhow::Result<Callers> {
        let mut clients = BTreeMap::new();
        for name in USERS.into_iter().chain([NOBODY, GUEST]) {
            clients.insert(name, Client::connect([url], None).await?);
        }
        Ok(Callers(clients))
    }

    /// Returns the result of a step, or the server's error.
    async fn take(&mut self, caller: Name, step: Step) -> anyhow::Result<Result<String, String>> {
        let client = self.0.get_mut(caller).expect("a caller");
        let result = match step {
            Step::Auth(call) => auth(client, caller, call).await,
            Step::Keys(call) => keys(client, call).await,
            Step::Lease(call, id) => lease(client, call, id).await,
            Step::Cluster(call) => cluster(client, call).await,
        };
        match result {
            Ok(text) => Ok(Ok(text)),
            Err(Error::GRpcStatus(status)) => {
                Ok(Err(format!("{:?}: {}", status.code(), status.message())))
            }
            Err(Error::LeaseKeepAliveError(error)) => Ok(Err(error)),
            Err(error) => Err(error.into()),
        }
    }
}

fn done<T>(_: T) -> String {
    String::new()
}

async fn auth(client: &mut Client, caller: Name, call: AuthCall) -> Result<String, Error> {
    Ok(match call {
        AuthCall::LogIn(password) => {
            client.update_user(Some((caller.to_owned(), password.to_owned()))).await.map(done)?
        }
        AuthCall::Enable => done(client.auth_enable().await?),
        AuthCall::Disable => done(client.auth_disable().await?),
        AuthCall::UserAdd(user, password) => {
            let options = password.is_none().then(|| UserAddOptions::new().with_no_pwd());
            done(client.user_add(user, password.unwrap_or_default(), options).await?)
        }
        AuthCall::UserDelete(user) => done(client.user_delete(user).await?),
        AuthCall::UserPassword(user, password) => {
            done(client.user_change_password(user, password).await?)
        }
        AuthCall::UserGrant(user, role) => done(client.user_grant_role(user, role).await?),
        AuthCall::UserRevoke(user, role) => done(client.user_revoke_role(user, role).await?),
        AuthCall::UserGet(user) => client.user_get(user).await?.roles().join(","),
        AuthCall::UserList => client.user_list().await?.users().join(","),
        AuthCall::RoleAdd(role) => done(client.role_add(role).await?),
        AuthCall::RoleDelete(role) => done(client.role_delete(role).await?),
        AuthCall::RoleGrant(role, access, (key, end)) => {
            let permission = Permission::new(access, key).with_range_end(end);
            done(client.role_grant_permission(role, permission).await?)
        }
        AuthCall::RoleRevoke(role, (key, end)) => {
            let options = RoleRevokePermissionOptions::new().with_range_end(end);
            done(client.role_revoke_permission(role, key, Some(options)).await?)
        }
        AuthCall::RoleGet(role) => format!("{:?}", client.role_get(role).await?.permissions()),
        AuthCall::RoleList => client.role_list().await?.roles().join(","),
    })
}

async fn keys(client: &mut Client, call: KeyCall) -> Result<String, Error> {
    Ok(match call {
        KeyCall::Get((key, end)) => {
            let page = client.get(key, Some(GetOptions::new().with_range(end))).await?;
            format!("{:?}", Vec::from_iter(page.kvs().iter().map(|it| (it.key(), it.lease()))))
        }
        KeyCall::Put(key, with_previous) => {
            let options = with_previous.then(|| PutOptions::new().with_prev_key());
            client.put(key, "1", options).await?.prev_key().is_some().to_string()
        }
        KeyCall::Delete((key, end), with_previous) => {
            let options = DeleteOptions::new().with_range(end);
            let options = if with_previous { options.with_prev_key() } else { options };
            client.delete(key, Some(options)).await?.deleted().to_string()
        }
        KeyCall::Txn(compared, written) => {
            let exists = Compare::version(compared, CompareOp::Greater, 0);
            let txn = Txn::new().when([exists]).or_else([TxnOp::put(written, "2", None)]);
            client.txn(txn).await?.succeeded().to_string()
        }
        KeyCall::NestedPut(key, with_previous, lease) => {
            let options = PutOptions::new();
            let options =
                if with_previous { options.with_prev_key() } else { options.with_lease(lease) };
            let nested = Txn::new().and_then([TxnOp::put(key, "4", Some(options))]);
            done(client.txn(Txn::new().and_then([TxnOp::txn(nested)])).await?)
        }
        KeyCall::Watch((key, end)) => {
            let mut stream = client.watch(key, Some(WatchOptions::new().with_range(end))).await?;
            let first = stream.message().await?.expect("a response");
            format!("{} {} {}", first.created(), first.canceled(), first.cancel_reason())
        }
    })
}

async fn lease(client: &mut Client, call: LeaseCall, id: i64) -> Result<String, Error> {
    Ok(match call {
        LeaseCall::Grant => {
            done(client.lease_grant(600, Some(LeaseGrantOptions::new().with_id(id))).await?)
        }
        LeaseCall::Attach(key) => {
            done(client.put(key, "3", Some(PutOptions::new().with_lease(id))).await?)
        }
        LeaseCall::Keys => {
            let options = Some(LeaseTimeToLiveOptions::new().with_keys());
            let lease = client.lease_time_to_live(id, options).await?;
            format!("{} {:?}", lease.granted_ttl(), BTreeSet::from_iter(lease.keys()))
        }
        LeaseCall::Renew => done(client.lease_keep_alive(id).await?),
        LeaseCall::List => {
            let list = client.leases().await?;
            format!("{:?}", BTreeSet::from_iter(list.leases().iter().map(LeaseStatus::id)))
        }
        LeaseCall::Revoke => done(client.lease_revoke(id).await?),
    })
}

async fn cluster(client: &mut Client, call: ClusterCall) -> Result<String, Error> {
    Ok(match call {
        ClusterCall::Members => client.member_list().await?.members().len().to_string(),
        ClusterCall::Alarms => done(client.alarm(AlarmAction::Get, AlarmType::None, None).await?),
        ClusterCall::Disarm => {
            done(client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, None).await?)
        }
        ClusterCall::Compact => done(client.compact(i64::MAX, None).await?),
    })
}

async fn compare_random_steps(urls: [&str; 2], seed: u64) -> Outcome {
    let (mut etcd, mut plinth) =
        (Callers::connect(urls[0]).await?, Callers::connect(urls[1]).await?);
    let (mut script, mut history) = (Script::new(seed), Vec::new());
    let (mut served, mut denied, mut differences) = (0, 0, 0);

    for _ in 0..STEPS {
        let (caller, step) = script.next_step();
        let (expected, actual) = (etcd.take(caller, step).await?, plinth.take(caller, step).await?);
        history.push(format!("{caller}: {step:?} -> {expected:?}"));
        if actual != expected {
            history.push(format!("    DIFFERENCE: Plinth returned {actual:?}"));
            differences += 1;
        }

        if matches!(step, Step::Keys(_)) && caller != "root" {
            served += usize::from(expected.is_ok());
            denied +=
                usize::from(expected.as_ref().is_err_and(|it| it.contains("permission denied")));
        }
        script.observe(caller, step, &expected);
    }
    ensure!(differences == 0, "{}\nseed {seed}: {differences} steps differ", history.join("\n"));
    ensure!(
        served >= 5 && denied >= 5,
        "seed {seed} tests too little: {served} served, {denied} denied"
    );
    Ok(())
}

/// Makes all 17 calls in JSON, and returns the responses without the fields that may differ. It leaves no user or role.
fn json_responses(plinth: &Plinth, url: &str) -> anyhow::Result<Vec<(&'static str, u16, Value)>> {
    let range = json!({"permType": "READWRITE", "key": "YQ==", "range_end": "Yg=="});
    let mut token = String::new();
    let mut responses = Vec::new();
    for (path, body) in [
        ("status", json!({})),
        ("user/add", json!({"name": "root", "password": "x".repeat(73)})),
        ("user/add", json!({"name": "root", "options": {"no_password": false}})),
        ("user/changepw", json!({"name": "root", "password": "secret"})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("enable", json!({})),
        ("user/list", json!({})),
        ("authenticate", json!({"name": "root", "password": "secret"})),
        ("status", json!({})),
        ("role/add", json!({"name": "r"})),
        ("role/grant", json!({"name": "r"})),
        ("role/grant", json!({"name": "r", "perm": range})),
        ("role/get", json!({"role": "r"})),
        ("role/list", json!({})),
        ("role/revoke", json!({"role": "r", "key": "YQ==", "range_end": "Yg=="})),
        ("role/delete", json!({"role": "r"})),
        ("user/get", json!({"name": "root"})),
        ("user/list", json!({})),
        ("disable", json!({})),
        ("user/revoke", json!({"name": "root", "role": "root"})),
        ("user/delete", json!({"name": "root"})),
    ] {
        let mut request = plinth.cluster.http().post(format!("{url}/v3/auth/{path}")).json(&body);
        if !token.is_empty() {
            request = request.header("authorization", &token);
        }
        let response = request.send()?;
        let (status, mut body) = (response.status().as_u16(), response.json::<Value>()?);

        if let Some(new) = body["token"].as_str() {
            token = new.to_owned();
        }
        let fields = body.as_object_mut().expect("an object");
        fields.retain(|name, _| {
            !["header", "token", "authRevision", "error"].contains(&name.as_str())
        });
        responses.push((path, status, body));
    }
    Ok(responses)
}

#[test]
fn auth_calls_and_guarded_requests_have_etcds_results() -> Outcome {
    let (etcd, plinth) = (Etcd::start(&[])?, Plinth::dev()?);
    let url = plinth.url();
    for (expected, actual) in
        json_responses(&plinth, &etcd.url)?.into_iter().zip(json_responses(&plinth, &url)?)
    {
        assert_eq!(actual, expected);
    }

    let seed = std::env::var("PLINTH_TEST_SEED").map_or(Ok(1), |seed| seed.parse::<u64>())?;
    block_on(compare_random_steps([&etcd.url, &url], seed))?;

    // Both kinds of users are in one list, which has no hashes.
    plinth.cli.run(&["users", "add", "billing"])?;
    for command in [&["users"][..], &["users", "--json"], &["config", "--json"]] {
        let shown = plinth.cli.run(command)?;
        ensure!(shown.contains("billing") && !shown.contains("$2a$"), "{command:?}: {shown}");
    }
    Ok(())
}
