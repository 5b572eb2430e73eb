//! Calls etcd as one user. Uses one member until that fails, and then the next.
//!
//! etcd's JSON gateway would need no such code, but it is off in servers that start from a
//! configuration file, and it refuses users who are identified by a certificate.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use parking_lot::Mutex;
use plinth_backup::Error;
use plinth_etcd::{
    AuthenticateRequest, AuthenticateResponse, Code, RangeRequest, RangeResponse, ResponseHeader,
    Status,
};
use plinth_grpc::{CallError, Connection, Responses};
use plinth_runtime::{Runtime, Scope, read_user_text};
use plinth_system_config::backup::EtcdSource;
use prost::Message;
use tokio::time::{sleep, timeout};

use crate::endpoint::{Endpoint, save_snapshot};

pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";

/// A member that takes longer to connect or to report its revision is left. etcd elects a leader sooner.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A command may run far from etcd, and keeps no client waiting.
const COMMAND_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of the calls that are not forwarded.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between the probes of a connection that only waits.
const IDLE_PROBE: Duration = Duration::from_secs(5);
/// How far etcd may send ahead on the shared connection and for the job.
pub(crate) const WINDOW_BYTES: u32 = 4 << 20;

/// etcd's refusal of a JWT that was issued before a change of users.
const OLD_TOKEN: &str = "etcdserver: revision of auth store is old";

/// Returns etcd's own error, or `Unavailable` if none has arrived.
#[must_use]
pub fn status_of(error: CallError) -> Status {
    match error {
        CallError::Status { code, message } => Status::new(Code::from(code.cast_signed()), message),
        // The cause may name the follower's files and user.
        CallError::Transport(error) => {
            tracing::debug!("cannot reach etcd: {error:#}");
            Status::new(Code::Unavailable, "plinth: this gateway cannot reach etcd; retry")
        }
    }
}

/// Returns the job's error for a failed call.
pub(crate) fn unusable(error: CallError) -> Error {
    let message = format!("cannot use etcd: {error}");
    if has_status(&error, &Status::PERMISSION_DENIED) || has_status(&error, &Status::USER_EMPTY) {
        return Error::Refused(format!("{message}; follow it as a user with the role root"));
    }
    Error::Unavailable(message)
}

/// Compares only the text, because etcd's locks and elections pass errors on without their codes.
pub(crate) fn has_status(error: &CallError, status: &Status) -> bool {
    matches!(error, CallError::Status { message, .. } if *message == status.message)
}

/// Returns true if another member, or a later attempt, may serve the call.
#[must_use]
pub fn is_unavailable(error: &CallError) -> bool {
    match error {
        CallError::Status { code, .. } => Code::from(code.cast_signed()) == Code::Unavailable,
        CallError::Transport(_) => true,
    }
}

/// The contents of a command's files. These may be pipes, which can be read only once.
struct CommandFiles {
    endpoints: Vec<Endpoint>,
    password: Option<String>,
}

fn read_password(file: &str) -> anyhow::Result<String> {
    let text = read_user_text(file).with_context(|| format!("cannot read {file}"))?;
    Ok(text.trim_end_matches('\n').to_owned())
}

/// Access to an etcd, for a gateway or a command.
pub struct Client {
    runtime: Runtime,
    scope: Scope,
    source: EtcdSource,
    /// `None` in a gateway, which reads the files whenever it needs them, so that they can be replaced.
    command_files: Option<CommandFiles>,
    /// The id that members must report, once it is known.
    cluster: Option<u64>,
    /// Selects the endpoint that is tried first.
    turn: AtomicUsize,
    shared: tokio::sync::Mutex<Option<Arc<Connection>>>,
    token: Mutex<Option<String>>,
    /// Held during a login, which costs etcd the hashing of a password.
    logging_in: tokio::sync::Mutex<()>,
}

impl Client {
    pub(crate) fn new(
        runtime: &Runtime,
        scope: &Scope,
        source: &EtcdSource,
        cluster: Option<u64>,
    ) -> Client {
        Client {
            runtime: runtime.clone(),
            scope: scope.clone(),
            source: source.clone(),
            command_files: None,
            cluster,
            turn: AtomicUsize::new(0),
            shared: tokio::sync::Mutex::default(),
            token: Mutex::default(),
            logging_in: tokio::sync::Mutex::default(),
        }
    }

    /// Reads the files of `source`, and returns a client for a command, without connecting. Its user
    /// may have any grants, so it does not probe the members.
    ///
    /// # Errors
    /// A URL or a file cannot be used.
    pub fn for_command(scope: &Scope, source: &EtcdSource) -> anyhow::Result<Client> {
        let endpoints: anyhow::Result<Vec<Endpoint>> =
            source.endpoints.iter().map(|url| Endpoint::new(url, source)).collect();
        let endpoints = endpoints?;
        let password = source.password_file.as_deref().map(read_password).transpose()?;

        let command_files = Some(CommandFiles { endpoints, password });
        Ok(Client { command_files, ..Client::new(&Runtime::real(), scope, source, None) })
    }

    /// Returns true if etcd's refusal means that the follower must log in again.
    #[must_use]
    pub fn needs_login(reason: &str) -> bool {
        reason.ends_with(OLD_TOKEN)
            || reason.ends_with(&*Status::INVALID_AUTH_TOKEN.message)
            || reason.ends_with(&*Status::USER_EMPTY.message)
    }

    /// Returns a new connection to a member that has a leader.
    pub(crate) async fn connect(&self, window_bytes: u32) -> Result<Connection, CallError> {
        let (endpoints, first) = (&self.source.endpoints, self.turn.load(Ordering::Relaxed));
        let mut failures = Vec::new();
        for turn in first..first + endpoints.len() {
            let member = turn % endpoints.len();
            let url = &endpoints[member];
            match Box::pin(self.connect_to(member, window_bytes)).await {
                Ok(connection) => {
                    self.turn.store(turn, Ordering::Relaxed);
                    return Ok(connection);
                }
                // Every member would refuse a command's login in the same way.
                Err(error @ CallError::Status { .. })
                    if self.command_files.is_some() && !is_unavailable(&error) =>
                {
                    return Err(error);
                }
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        Err(CallError::Transport(anyhow!(failures.join("; "))))
    }

    /// Connects to the member with this index, and makes sure that the token is valid there.
    async fn connect_to(&self, member: usize, window_bytes: u32) -> Result<Connection, CallError> {
        let read;
        let (endpoint, limit) = if let Some(files) = &self.command_files {
            (&files.endpoints[member], COMMAND_CONNECT_TIMEOUT)
        } else {
            let (url, source) = (self.source.endpoints[member].clone(), self.source.clone());
            read = self.runtime.unblock(move || Endpoint::new(&url, &source)).await?;
            (&read, PROBE_TIMEOUT)
        };
        let connecting = timeout(limit, endpoint.connect(&self.runtime, window_bytes));
        let (connection, driver) = connecting.await.context("no connection in time")??;
        drop(self.scope.spawn("a connection to etcd", driver));

        // etcd asks for no login if the certificate has a name, and would judge the calls by that.
        let token = self.token.lock().clone();
        if token.is_none() || self.command_files.is_some() {
            let login = timeout(limit, Box::pin(self.log_in(&connection, token)));
            login.await.context("no response in time")??;
        }
        if self.command_files.is_none() {
            self.probe(&connection).await?;
        }
        Ok(connection)
    }

    /// Returns the connection of all short calls.
    pub(crate) async fn shared(&self) -> Result<Arc<Connection>, CallError> {
        let mut shared = self.shared.lock().await;
        if let Some(connection) = &*shared {
            return Ok(Arc::clone(connection));
        }
        let connection = Arc::new(self.connect(WINDOW_BYTES).await?);
        *shared = Some(Arc::clone(&connection));
        Ok(connection)
    }

    /// Makes later calls use the next member. The calls in flight continue.
    pub(crate) async fn leave(&self, connection: &Arc<Connection>) {
        let mut shared = self.shared.lock().await;
        if shared.take_if(|shared| Arc::ptr_eq(shared, connection)).is_some() {
            self.turn.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Makes later calls use the next member, whichever they have used so far.
    pub async fn leave_member(&self) {
        *self.shared.lock().await = None;
        self.turn.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns true if this client reaches that etcd in that way.
    pub(crate) fn reaches(&self, source: &EtcdSource, cluster: u64) -> bool {
        self.source == *source && self.cluster == Some(cluster)
    }

    /// Makes a linearizable read. The member has applied every earlier change of etcd afterwards.
    pub(crate) async fn probe(&self, connection: &Connection) -> Result<ResponseHeader, CallError> {
        let key = Bytes::from_static(b"\0");
        let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        let call = self.call_on::<RangeResponse>(connection, RANGE, &request);
        let response = timeout(PROBE_TIMEOUT, call).await.context("no response in time")??;

        let header = response.header.unwrap_or_default();
        if self.cluster.is_some_and(|cluster| cluster != header.cluster_id) {
            return Err(anyhow!("it belongs to another cluster, {:x}", header.cluster_id).into());
        }
        Ok(header)
    }

    /// Returns etcd's latest revision, and leaves a member that cannot tell it.
    pub(crate) async fn revision(&self) -> Result<i64, CallError> {
        let connection = self.shared().await?;
        let result = self.probe(&connection).await;
        if result.is_err() {
            self.leave(&connection).await;
        }
        Ok(result?.revision)
    }

    /// Returns once a member has stopped serving. A watch or a lock would wait there for ever.
    pub(crate) async fn until_silent(&self, connection: &Connection) -> CallError {
        loop {
            sleep(IDLE_PROBE).await;
            if let Err(error) = self.probe(connection).await {
                return error;
            }
        }
    }

    /// Calls a unary method on the shared connection, with a time limit.
    ///
    /// # Errors
    /// etcd refuses the call, or does not respond.
    pub async fn call<Response: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, CallError> {
        let connection = self.shared().await?;
        let call = self.call_on(&connection, method, request);
        timeout(CALL_TIMEOUT, call).await.context("no response in time")?
    }

    /// Calls a unary method, and logs in if etcd asks for that. etcd has not applied such a call.
    pub(crate) async fn call_on<Response: Message + Default>(
        &self,
        connection: &Connection,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, CallError> {
        let mut logins = 0;
        loop {
            let token = self.token.lock().clone();
            match connection.call(method, token.as_deref(), request).await {
                Err(CallError::Status { message, .. })
                    if logins < 2
                        && self.source.user.is_some()
                        && Client::needs_login(&message) => {}
                result => return result,
            }
            logins += 1;
            Box::pin(self.log_in(connection, token)).await?;
        }
    }

    /// Replaces the token, unless another call has done so meanwhile.
    async fn log_in(
        &self,
        connection: &Connection,
        refused: Option<String>,
    ) -> Result<(), CallError> {
        let (Some(name), Some(file)) = (&self.source.user, &self.source.password_file) else {
            return Ok(());
        };
        let _turn = self.logging_in.lock().await;
        if *self.token.lock() != refused {
            return Ok(());
        }

        let password = if let Some(files) = &self.command_files {
            files.password.clone().unwrap_or_default()
        } else {
            let path = file.clone();
            self.runtime.unblock(move || read_password(&path)).await?
        };
        let request = AuthenticateRequest { name: name.clone(), password };

        let method = "/etcdserverpb.Auth/Authenticate";
        let token = match connection.call::<AuthenticateResponse>(method, None, &request).await {
            Ok(response) => Some(response.token),
            Err(error) if has_status(&error, &Status::AUTH_NOT_ENABLED) => None,
            Err(error) if self.command_files.is_some() => return Err(error),
            // A forwarded caller must not take this for a refusal of its own credentials.
            Err(error) => return Err(anyhow!("cannot log in as {name}: {error}").into()),
        };
        *self.token.lock() = token;
        Ok(())
    }

    /// Opens a stream on a new connection, whose probe has just renewed the token.
    pub(crate) async fn open_on(
        &self,
        connection: &Connection,
        method: &str,
        first: &impl Message,
        is_only_request: bool,
    ) -> Result<Responses, CallError> {
        let token = self.token.lock().clone();

        // The first response of an election without a leader may take any time.
        let opening = async {
            if is_only_request {
                connection.download(method, token.as_deref(), first).await
            } else {
                connection.stream_with_token(method, token.as_deref(), first).await
            }
        };
        tokio::select! {
            biased;
            opened = opening => Ok(opened?),
            error = self.until_silent(connection) => Err(error),
        }
    }

    /// Saves a snapshot in a temporary file without a name, on a connection of its own.
    ///
    /// # Errors
    /// The outer error is etcd's. The inner one is that of the disk, which no retry cures.
    pub async fn snapshot(&self, directory: &Path) -> Result<io::Result<File>, CallError> {
        let connection = self.connect(WINDOW_BYTES).await?;
        let token = self.token.lock().clone();
        save_snapshot(&self.runtime, &connection, token.as_deref(), directory).await
    }
}
