//! One client of a store: it carries out one operation at a time, in the store's protocol.

mod http;
mod http_api;
mod rust_client;
mod zookeeper;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use plinth_client::Database;
use plinth_runtime::{Runtime, Scope};
use serde::Serialize;
use tokio::sync::OnceCell;

use self::http_api::HttpApi;
use crate::{Load, Operation};

/// What a server speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Plinth's gateway.
    Plinth,
    /// Plinth's commit proxies and storages, through the Rust client.
    RustClient,
    /// etcd's HTTP/JSON gateway, version 3.
    Etcd,
    /// ZooKeeper's own protocol.
    Zookeeper,
}

impl Protocol {
    /// Its name in reports.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Protocol::Plinth => "plinth",
            Protocol::RustClient => "rust-client",
            Protocol::Etcd => "etcd",
            Protocol::Zookeeper => "zookeeper",
        }
    }
}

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

/// A key's name. All have the same length, so that requests do.
fn key_name(number: u64) -> String {
    format!("bench/{number:010}")
}

/// The first key after all of them.
const END: &str = "bench0";

/// The bodies that all requests of a load share, made once.
#[derive(Clone, Debug)]
pub(crate) struct Payload {
    raw: Bytes,
    text: String,
    base64: String,
}

impl Payload {
    /// A value of `size` bytes, printable and not compressible to nothing.
    pub(crate) fn new(size: usize, mut random: impl FnMut() -> u8) -> Payload {
        const ALPHABET: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let text: String =
            (0..size).map(|_| char::from(ALPHABET[usize::from(random() % 64)])).collect();
        let base64 = STANDARD.encode(&text);
        Payload { raw: Bytes::from(text.clone()), text, base64 }
    }
}

/// What the sessions of a load share.
pub(crate) struct Setup {
    pub(crate) load: Load,
    pub(crate) runtime: Runtime,
    pub(crate) scope: Scope,
    pub(crate) payload: Payload,
    /// A program has one Rust client for all of its tasks.
    pub(crate) database: OnceCell<Database>,
}

/// A client that connects when it must. An operation that fails or is dropped takes the connection with it.
pub(crate) struct Session {
    setup: Arc<Setup>,
    address: String,
    connection: Option<Connection>,
}

enum Connection {
    Http(http::Connection),
    RustClient(Database),
    Zookeeper(zookeeper::Connection),
}

impl Session {
    pub(crate) fn new(setup: Arc<Setup>, address: String) -> Session {
        Session { setup, address, connection: None }
    }

    pub(crate) async fn send(
        &mut self,
        operation: Operation,
        key: u64,
    ) -> Result<Verdict, Disconnected> {
        let setup = &*self.setup;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Box::pin(connect(setup, &self.address)).await?,
        };
        let verdict = match &mut connection {
            Connection::Http(http) => http.send(operation, key, &setup.payload).await?,
            Connection::RustClient(database) => {
                Box::pin(rust_client::send(database, operation, key, setup)).await
            }
            Connection::Zookeeper(zookeeper) => {
                zookeeper.send(operation, key, &setup.payload).await?
            }
        };
        self.connection = Some(connection);
        Ok(verdict)
    }
}

async fn connect(setup: &Setup, address: &str) -> Result<Connection, Disconnected> {
    let http = |api| http::Connection::open(setup, address, api);
    Ok(match setup.load.protocol {
        Protocol::Plinth => Connection::Http(http(HttpApi::Plinth).await?),
        Protocol::Etcd => Connection::Http(http(HttpApi::Etcd).await?),
        Protocol::RustClient => {
            let Load { urls, secret, timeout, .. } = &setup.load;
            let connect = || Database::connect(&setup.runtime, urls, secret.clone(), *timeout);
            Connection::RustClient(setup.database.get_or_try_init(connect).await?.clone())
        }
        Protocol::Zookeeper => {
            let stream = setup.runtime.network().connect(address).await?;
            Connection::Zookeeper(zookeeper::Connection::open(stream).await?)
        }
    })
}
