//! The Watch service: many watches on one stream.
//!
//! | module | job |
//! |---|---|
//! | `open` | authorizes requests, and reads the revisions that they need |
//! | `slot` | waits for one watch's changes |
//! | `events` | turns the changes of a revision into events |
//! | `machine` | decides which responses the stream sends, and in which order; no I/O |
//! | `pieces` | sends responses whose previous values must still be read |
//! | `faults` | spoils the machine's inputs and responses in simulations |
//! | `driver` | the task of one stream, which connects these |

mod driver;
mod events;
mod faults;
mod machine;
mod open;
mod pieces;
mod slot;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use plinth_etcd::{Encoding, WatchRequest};
use tokio::sync::mpsc;

use super::call::{Call, Effect, Requests, Responses};
use super::error::Error;
use super::output::Streamed;
use super::patience::patiently;
use driver::Driver;
use open::refuses_watch;

pub(super) async fn watch(
    call: Call,
    requests: Requests<WatchRequest>,
) -> Result<WatchStream, Error> {
    match patiently(|| call.admit(Effect::Read)).await {
        Err(error) if !refuses_watch(&error) => Err(error),
        _ => Ok(WatchStream(requests)),
    }
}

/// An open stream. Its driver encodes the responses, so that no event waits outside the budget of unsent bytes.
pub(super) struct WatchStream(Requests<WatchRequest>);

impl Streamed for WatchStream {
    fn encoded(self, call: Call, encoding: Encoding) -> Responses<Bytes> {
        // The responses are polled only while the client reads. A watch that is catching up holds permits which other
        // clients need, so a task of its own keeps it going.
        let (sender, mut receiver) = mpsc::channel(1);
        let driver = Driver::new(call.clone(), encoding);
        drop(call.context().scope().spawn("serving an etcd watch", driver.run(self.0, sender)));
        stream::poll_fn(move |context| receiver.poll_recv(context)).flatten().boxed()
    }
}
