//! One gRPC connection of an API server. It moves to the next node when its own fails.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use plinth_etcd::{Code, Message};
use plinth_grpc::{CallError, Connection};
use plinth_runtime::Runtime;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::tally::Failure;

/// Large enough that flow control never limits a server.
const WINDOW_BYTES: u32 = 64 << 20;
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Link {
    world: Runtime,
    urls: Vec<String>,
    /// The index of the node in use.
    node: Cell<usize>,
    open: Mutex<Option<Rc<Connection>>>,
}

impl Link {
    /// Returns a link that connects to this node when it is first used.
    pub(super) fn new(world: &Runtime, urls: &[String], node: usize) -> Link {
        Link {
            world: world.clone(),
            urls: urls.to_vec(),
            node: node.into(),
            open: Mutex::default(),
        }
    }

    /// Calls a unary method once. After a failure, a write may or may not be committed.
    pub(super) async fn call<Response: Message>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, Failure> {
        let connection = self.connection().await?;
        self.complete(&connection, connection.call(method, None, request)).await
    }

    /// Calls a method that streams its responses, and returns them all.
    pub(super) async fn download<Response: Message>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Vec<Response>, Failure> {
        let connection = self.connection().await?;
        let call = async {
            let mut responses = connection.download(method, None, request).await?;
            let mut all: Vec<Response> = Vec::new();
            while let Some(response) = responses.try_next().await? {
                all.push(response);
            }
            Ok::<_, CallError>(all)
        };
        self.complete(&connection, call).await
    }

    /// Waits for a call on `connection`, within the time limit.
    async fn complete<T>(
        &self,
        connection: &Rc<Connection>,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, Failure> {
        let failure = match timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => Failure::Call(error),
            Err(_) => Failure::Timeout,
        };
        self.failed(connection, &failure).await;
        Err(failure)
    }

    pub(super) async fn connection(&self) -> Result<Rc<Connection>, Failure> {
        let mut open = self.open.lock().await;
        if let Some(connection) = &*open {
            return Ok(Rc::clone(connection));
        }

        let connection = self.connect().await.inspect_err(|_| self.move_on())?;
        Ok(Rc::clone(open.insert(Rc::new(connection))))
    }

    /// Leaves the node if a failure on `connection` shows that it does not serve.
    pub(super) async fn failed(&self, connection: &Rc<Connection>, failure: &Failure) {
        let is_unavailable = match failure {
            Failure::Call(CallError::Status { code, .. }) => *code == Code::Unavailable as u32,
            Failure::Call(CallError::Transport(_)) | Failure::Timeout => true,
            Failure::Cancelled(_) | Failure::NoObject | Failure::Wrong(_) => false,
        };

        // Calls fail together, and only the first of them moves the link.
        let mut open = self.open.lock().await;
        if is_unavailable && open.take_if(|current| Rc::ptr_eq(current, connection)).is_some() {
            self.move_on();
        }
    }

    fn move_on(&self) {
        self.node.update(|node| (node + 1) % self.urls.len());
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let url = &self.urls[self.node.get()];
        let socket = self.world.network().connect(url.trim_start_matches("http://")).await?;
        let (connection, driver) = Connection::handshake(socket, url, WINDOW_BYTES).await?;
        // The driver ends once the connection and its streams are dropped.
        drop(spawn_local(driver));
        Ok(connection)
    }
}
