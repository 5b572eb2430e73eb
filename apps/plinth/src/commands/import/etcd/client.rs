//! Reads the keys, leases and users of a running etcd.

use std::fs::File;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use plinth_etcd::{
    AuthRolesResponse, AuthUsersResponse, KeyValue, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse, Status,
};
use plinth_etcd_snapshot::{Accounts, accounts_of};
use plinth_follow::is_unavailable;
use plinth_follow::pages::{FIRST_PAGE_KEYS, next_page_keys};
use plinth_grpc::CallError;
use plinth_runtime::{Scope, ScopeGuard};
use plinth_types::Key;
use prost::Message;

use crate::commands::import::flags::EtcdSourceArgs;
use crate::connection::request::Refused;
use crate::output::{FAILURE, USAGE};

/// A call is retried for about as long as etcd needs to elect a leader or to restart.
const RETRIES: usize = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

const PERMISSION_DENIED: u32 = 7;
const UNIMPLEMENTED: u32 = 12;

/// The keys with a prefix in an etcd, and all its leases.
pub(crate) struct Client {
    connection: plinth_follow::Client,
    /// Ends the connections.
    _guard: ScopeGuard,
    executor: tokio::runtime::Runtime,
    members: usize,
    url: String,
    /// False until a call has succeeded. A wrong address fails at once instead of being retried.
    has_connected: bool,
    keys: RangeRequest,
    /// The snapshot that was downloaded first.
    snapshot: Option<File>,
}

impl Client {
    pub(crate) fn new(args: &EtcdSourceArgs, prefix: &[u8]) -> Result<Client, Refused> {
        let url = args.from_etcd.clone().unwrap_or_default();
        let usage = |error: anyhow::Error| Refused::new(USAGE, format!("{error:#}"));
        let source =
            args.source(|path| Ok(path.to_owned())).map_err(|error| usage(error.into()))?;
        let executor = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let executor = executor.map_err(|error| Refused::new(FAILURE, error.to_string()))?;
        let (scope, guard) = Scope::new();
        Ok(Client {
            connection: plinth_follow::Client::for_command(&scope, &source).map_err(usage)?,
            _guard: guard,
            executor,
            members: source.endpoints.len(),
            url,
            has_connected: false,
            keys: range(prefix),
            snapshot: None,
        })
    }

    /// Returns etcd's latest revision.
    pub(crate) fn revision(&mut self) -> Result<i64, Refused> {
        let key = self.keys.key.clone();
        let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        let response: RangeResponse = self.call("/etcdserverpb.KV/Range", &request)?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Passes each key at a revision to `visit`, in order, with the percentage of keys that precede its page.
    pub(super) fn scan(
        &mut self,
        revision: i64,
        with_values: bool,
        mut visit: impl FnMut(KeyValue, u64) -> Result<(), Refused>,
    ) -> Result<(), Refused> {
        let mut request = RangeRequest { revision, keys_only: !with_values, ..self.keys.clone() };
        let (mut limit, mut visited) = (FIRST_PAGE_KEYS, 0);
        loop {
            request.limit = limit as i64;
            let page: RangeResponse = self.call("/etcdserverpb.KV/Range", &request)?;
            let Some(last) = page.kvs.last() else { return Ok(()) };
            request.key = [&last.key[..], b"\0"].concat().into();
            limit = next_page_keys(&page);
            let percent = visited * 100 / (visited + page.count.unsigned_abs()).max(1);
            visited += page.kvs.len() as u64;
            page.kvs.into_iter().try_for_each(|pair| visit(pair, percent))?;
            if !page.more {
                return Ok(());
            }
        }
    }

    /// Returns up to `limit` keys at a revision, from `from` up to `to` or the end of the prefix. Returns `None` if etcd has
    /// compacted the revision.
    pub(crate) fn page(
        &mut self,
        from: &Key,
        to: Option<&Key>,
        revision: i64,
        limit: usize,
    ) -> Result<Option<RangeResponse>, Refused> {
        let mut request = RangeRequest { revision, limit: limit as i64, ..self.keys.clone() };
        request.key = request.key.max(from.0.clone());
        if let Some(to) = to {
            // As an end, a zero byte would select all keys.
            if to.0 <= request.key {
                return Ok(Some(RangeResponse::default()));
            }
            request.range_end = to.0.clone();
        }

        self.retry(async |etcd| match etcd.call("/etcdserverpb.KV/Range", &request).await {
            Err(CallError::Status { message, .. }) if message == Status::COMPACTED.message => {
                Ok(None)
            }
            response => response.map(Some),
        })
    }

    /// Returns the ids of the leases that exist now, or `None` if the caller may not read the keys of all leases.
    pub(crate) fn lease_ids(&mut self) -> Result<Option<Vec<i64>>, Refused> {
        self.retry(async |etcd| {
            let method = "/etcdserverpb.Lease/LeaseLeases";
            match etcd.call::<LeaseLeasesResponse>(method, &LeaseLeasesRequest::default()).await {
                Err(CallError::Status { code: PERMISSION_DENIED, .. }) => Ok(None),
                response => Ok(Some(response?.leases.iter().map(|lease| lease.id).collect())),
            }
        })
    }

    /// Returns a lease's times. Its `ttl` is −1 if it has ended.
    pub(crate) fn lease(&mut self, id: i64) -> Result<LeaseTimeToLiveResponse, Refused> {
        self.call(
            "/etcdserverpb.Lease/LeaseTimeToLive",
            &LeaseTimeToLiveRequest { id, keys: false },
        )
    }

    /// Returns the users and roles, or `None` without the role `root`. Only a snapshot has the hashes of their passwords.
    pub(crate) fn accounts(&mut self) -> Result<Option<Accounts>, Refused> {
        match self.has_accounts()? {
            None => return Ok(None),
            Some(false) => return Ok(Some(Accounts::default())),
            Some(true) => {}
        }

        self.read_snapshot(accounts_of).map(Some)
    }

    /// Reads a snapshot of etcd, which the first call downloads. That needs the role `root`.
    pub(super) fn read_snapshot<T>(
        &mut self,
        read: impl FnOnce(File) -> io::Result<T>,
    ) -> Result<T, Refused> {
        let saved = match self.snapshot.take() {
            Some(file) => Ok(file),
            None => self.retry(async |etcd| etcd.snapshot(&std::env::temp_dir()).await)?,
        };
        let copy = saved.and_then(|file| self.snapshot.insert(file).try_clone());
        copy.and_then(read).map_err(|error| {
            let directory = std::env::temp_dir();
            let message =
                format!("cannot use a snapshot of etcd in {}: {error}", directory.display());
            Refused::new(FAILURE, message)
        })
    }

    /// Returns `None` if the caller may not list the users.
    fn has_accounts(&mut self) -> Result<Option<bool>, Refused> {
        self.retry(async |etcd| {
            let users =
                match etcd.call::<AuthUsersResponse>("/etcdserverpb.Auth/UserList", &()).await {
                    // A server that implements only a part of etcd's API may have no users at all.
                    Err(CallError::Status { code: UNIMPLEMENTED, .. }) => return Ok(Some(false)),
                    Err(CallError::Status { code: PERMISSION_DENIED, .. }) => return Ok(None),
                    response => response?.users,
                };
            let roles =
                etcd.call::<AuthRolesResponse>("/etcdserverpb.Auth/RoleList", &()).await?.roles;
            Ok(Some(!users.is_empty() || !roles.is_empty()))
        })
    }

    /// Sends a read, which is safe to repeat.
    fn call<Response: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, Refused> {
        self.retry(async |etcd| etcd.call(method, request).await)
    }

    /// Repeats an attempt through elections and restarts, at each member in turn.
    fn retry<T>(
        &mut self,
        attempt: impl AsyncFn(&plinth_follow::Client) -> Result<T, CallError>,
    ) -> Result<T, Refused> {
        let (mut retries, members) = (0_usize, self.members);
        let limit = if self.has_connected { RETRIES * members } else { members - 1 };
        loop {
            match self.executor.block_on(attempt(&self.connection)) {
                Ok(response) => {
                    self.has_connected = true;
                    return Ok(response);
                }
                Err(error) if retries < limit && is_unavailable(&error) => {}
                Err(error) => return Err(self.describe(&error)),
            }

            self.executor.block_on(self.connection.leave_member());
            retries += 1;
            if retries.is_multiple_of(members) {
                std::thread::park_timeout(RETRY_PAUSE);
            }
        }
    }

    fn describe(&self, error: &CallError) -> Refused {
        let hint = match error {
            CallError::Transport(_) if !self.has_connected => {
                "\nhint: check the URL and its scheme, --etcd-cacert, --etcd-cert and --etcd-key"
            }
            CallError::Status { message, .. } if message.contains("has been compacted") => {
                "\nhint: stop whatever compacts etcd, such as kube-apiserver, during the import"
            }
            CallError::Status { message, .. }
                if message.contains("user name is empty") || message.contains("permission") =>
            {
                "\nhint: name a user with the role root in --etcd-user and --etcd-password-file"
            }
            CallError::Status { .. } | CallError::Transport(_) => "",
        };
        Refused::new(FAILURE, format!("cannot read etcd at {}: {error}{hint}", self.url))
    }
}

/// Returns the request for all keys with a prefix. A zero byte stands for the first key, and for the absence of an end.
fn range(prefix: &[u8]) -> RangeRequest {
    let zero = || Bytes::from_static(b"\0");
    let key = if prefix.is_empty() { zero() } else { Bytes::copy_from_slice(prefix) };
    let last = prefix.iter().rposition(|byte| *byte != 0xff);
    let range_end = last.map_or_else(zero, |at| [&prefix[..at], &[prefix[at] + 1]].concat().into());
    RangeRequest { key, range_end, ..RangeRequest::default() }
}
