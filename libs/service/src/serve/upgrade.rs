//! Hands an HTTP/1 connection over to another protocol, without releasing it from the port's limit.

use http::Request;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use plinth_runtime::Stream;

use crate::connections::Connections;

/// A client's offer to switch protocols.
pub struct Upgrade {
    connection: OnUpgrade,
    connections: Connections,
}

impl Upgrade {
    /// Tells a request that offers an upgrade which port's limit it counts against.
    pub(super) fn prepare<B>(request: &mut Request<B>, connections: &Connections) {
        if request.extensions().get::<OnUpgrade>().is_some() {
            request.extensions_mut().insert(connections.clone());
        }
    }

    /// Takes the offer out of a request. To accept it, respond with status 101.
    pub fn take<B>(request: &mut Request<B>) -> Option<Upgrade> {
        let extensions = request.extensions_mut();
        Some(Upgrade { connection: extensions.remove()?, connections: extensions.remove()? })
    }

    /// Runs `speak` on the connection once the response has been sent, unless the client has left by then. Writes keep the
    /// port's time limit. Spawn this future: the response is not sent while its handler waits.
    pub async fn serve<F: Future<Output = ()>>(self, speak: impl FnOnce(Stream) -> F) {
        let Upgrade { connection, connections } = self;
        let _slot = connections.slot();

        if let Ok(connection) = connection.await {
            speak(Box::new(TokioIo::new(connection))).await;
        }
    }
}
