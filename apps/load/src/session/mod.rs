//! One client of a store: it carries out one operation at a time, in the store's protocol.

mod etcd_grpc;
mod grpc;
mod http;
mod http_api;
mod rust_client;
mod zookeeper;

use std::sync::Arc;

use plinth_client::Database;
use plinth_runtime::{Runtime, Scope};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use self::http_api::HttpApi;
use crate::data::Values;
use crate::{Load, Operation, Protocol};

/// The code of a request that got no connection, or lost it.
pub(crate) const CONNECTION: &str = "connection";
/// The code of a request that was not answered in time.
pub(crate) const TIMEOUT: &str = "timeout";

/// What an answer means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Done as asked.
    Done,
    /// Not done, or not known to be; the server's own code, or `http_` and the status.
    Failed(String),
}

/// There was no connection, or it was lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disconnected;

impl<E: std::error::Error> From<E> for Disconnected {
    fn from(_: E) -> Disconnected {
        Disconnected
    }
}

/// A request, independent of the protocol. Keys are given by number.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request<'a> {
    One(Operation, u64),
    /// A batch of an import.
    PutAll(&'a [u64]),
}

/// State that the sessions of a load share.
pub(crate) struct Setup {
    load: Load,
    runtime: Runtime,
    scope: Scope,
    values: Values,
    servers: Vec<Server>,
    /// A program has one Rust client for all of its tasks.
    database: OnceCell<Database>,
}

struct Server {
    address: String,
    channel: Mutex<Option<grpc::Channel>>,
}

impl Setup {
    pub(crate) fn new(
        runtime: &Runtime,
        scope: &Scope,
        load: Load,
        addresses: Vec<String>,
    ) -> Setup {
        let server = |address| Server { address, channel: Mutex::default() };
        Setup {
            values: Values { size: load.value_size, seed: load.seed },
            load,
            runtime: runtime.clone(),
            scope: scope.clone(),
            servers: addresses.into_iter().map(server).collect(),
            database: OnceCell::new(),
        }
    }
}

/// A client that connects on demand. A request that is interrupted discards the connection.
pub(crate) struct Session {
    setup: Arc<Setup>,
    server: usize,
    connection: Option<Connection>,
}

enum Connection {
    Http(http::Connection, HttpApi),
    EtcdGrpc(grpc::Channel),
    RustClient(Database),
    Zookeeper(zookeeper::Connection),
}

impl Session {
    /// Sessions are spread over the servers by their number.
    pub(crate) fn new(setup: Arc<Setup>, number: usize) -> Session {
        Session { server: number % setup.servers.len(), setup, connection: None }
    }

    pub(crate) async fn send(&mut self, request: Request<'_>) -> Verdict {
        match timeout(self.setup.load.timeout, self.exchange(request)).await {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(Disconnected)) => Verdict::Failed(CONNECTION.to_owned()),
            Err(_) => Verdict::Failed(TIMEOUT.to_owned()),
        }
    }

    async fn exchange(&mut self, request: Request<'_>) -> Result<Verdict, Disconnected> {
        let (setup, values) = (&*self.setup, self.setup.values);
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Box::pin(connect(setup, &setup.servers[self.server])).await?,
        };
        let verdict = match &mut connection {
            Connection::Http(http, api) => {
                let (status, body) = http.send(api.request(request, values)).await?;
                let verify = setup.load.verify && *api == HttpApi::Plinth && status.is_success();
                match request {
                    Request::One(Operation::Get, key) if verify && body != values.of(key) => {
                        Verdict::Failed("wrong_value".to_owned())
                    }
                    Request::One(operation, _) => api.verdict(operation, status, &body),
                    Request::PutAll(_) => api.verdict(Operation::Put, status, &body),
                }
            }
            Connection::EtcdGrpc(channel) => etcd_grpc::send(channel, request, values).await?,
            Connection::RustClient(database) => {
                Box::pin(rust_client::send(database, request, setup)).await
            }
            Connection::Zookeeper(zookeeper) => zookeeper.send(request, values).await?,
        };
        if !matches!(&connection, Connection::Http(http, _) if http.is_closing) {
            self.connection = Some(connection);
        }
        Ok(verdict)
    }
}

async fn connect(setup: &Setup, server: &Server) -> Result<Connection, Disconnected> {
    let dial = || setup.runtime.network().connect(&server.address);
    let http = |stream| http::Connection::new(stream, &server.address, &setup.load);
    Ok(match setup.load.protocol {
        Protocol::Plinth => Connection::Http(http(dial().await?)?, HttpApi::Plinth),
        Protocol::Etcd => Connection::Http(http(dial().await?)?, HttpApi::Etcd),
        Protocol::EtcdGrpc => {
            let mut shared = server.channel.lock().await;
            let channel = match shared.take().filter(grpc::Channel::is_open) {
                Some(channel) => channel,
                None => grpc::Channel::open(&setup.scope, dial().await?),
            };
            Connection::EtcdGrpc(shared.insert(channel).clone())
        }
        Protocol::RustClient => {
            let Load { urls, secret, timeout, .. } = &setup.load;
            let connect = || Database::connect(&setup.runtime, urls, secret.clone(), *timeout);
            Connection::RustClient(setup.database.get_or_try_init(connect).await?.clone())
        }
        Protocol::Zookeeper => {
            Connection::Zookeeper(zookeeper::Connection::open(dial().await?).await?)
        }
    })
}
