//! Calls to services of the same process, which need no connection.

use std::sync::Arc;

use bytes::Bytes;
use plinth_api::{LinkedAnswer, TransportError};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::server::{LinkServer, encode, handle};
use crate::Failure;

/// Calls an operation. It runs as a task of the service that is called, so that its panic is that service's end.
pub(crate) async fn call(
    server: Arc<LinkServer>,
    peer: &str,
    route: [&str; 2],
    traceparent: &str,
    request: &[u8],
    deadline: Instant,
) -> Result<LinkedAnswer, TransportError> {
    let (name, traceparent) = (route.join(" "), traceparent.to_owned());
    let request = Bytes::copy_from_slice(request);
    let scope = server.scope.clone();
    let began = Instant::now();
    let handling = async move { handle(&server, &name, &traceparent, request).await };
    let task = AbortOnDropHandle::new(scope.spawn("call", handling));
    match timeout_at(deadline, task).await {
        Ok(Ok(Some(answer))) => Ok(match answer {
            Some(Ok(answer)) => LinkedAnswer::Done(answer.into()),
            Some(Err(Failure(problem))) => LinkedAnswer::Refused(encode(&problem).into()),
            None => LinkedAnswer::Unlinked,
        }),
        Ok(Ok(None) | Err(_)) => {
            let detail = "the service has ended".to_owned();
            Err(TransportError::Broken { peer: peer.to_owned(), detail })
        }
        Err(_) => {
            let after_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            Err(TransportError::Timeout { peer: peer.to_owned(), after_ms })
        }
    }
}
