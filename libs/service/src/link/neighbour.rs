//! Calls to services of the same process.
//!
//! The caller's task runs the handler. That is cheap on any thread, because a linked handler only checks its request and
//! sends it to its service's mailbox. The call otherwise behaves as on a link:
//!
//! | if | then |
//! |---|---|
//! | the caller gives up, or its time limit passes | the handler is dropped, and what it has sent to the mailbox still happens |
//! | the handler panics | the called service fails, and the caller gets [`TransportError::Broken`] |
//! | the called service ends | the handler is dropped, and the caller gets the same error |

use std::pin::pin;
use std::sync::Arc;

use plinth_api::{LinkedAnswer, LinkedCall, TransportError};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::Span;

use super::server::{LinkServer, encode, handle};
use crate::Failure;

/// Calls an operation. `traceparent` is empty unless the call is traced.
pub(crate) async fn call(
    server: Arc<LinkServer>,
    call: LinkedCall<'_>,
    traceparent: String,
) -> Result<LinkedAnswer, TransportError> {
    let LinkedCall { target, method, path, body, limit, .. } = call;

    let result = if Span::current().is_disabled() {
        let handling = pin!(handle(&server, [method.as_str(), path], &traceparent, body));
        timeout(limit, server.scope.run("call", handling)).await
    } else {
        // Handlers add to the current span. On this task they would find the caller's, even in a call that is not traced.
        let (scope, method) = (server.scope.clone(), method.clone());
        let handling =
            async move { handle(&server, [method.as_str(), path], &traceparent, body).await };
        let task = AbortOnDropHandle::new(scope.spawn("call", handling));
        timeout(limit, task).await.map(|joined| joined.ok().flatten())
    };

    match result {
        Ok(Some(Some(Ok(response)))) => Ok(LinkedAnswer::Done(response)),
        Ok(Some(Some(Err(Failure(problem))))) => Ok(LinkedAnswer::Refused(encode(&problem))),
        Ok(Some(None)) => Ok(LinkedAnswer::Unlinked),
        Ok(None) => {
            let detail = "the service has ended".to_owned();
            Err(TransportError::Broken { peer: target.address.clone(), detail })
        }
        Err(_) => {
            let after_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
            Err(TransportError::Timeout { peer: target.address.clone(), after_ms })
        }
    }
}
