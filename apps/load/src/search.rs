//! Finds out whether a load would replace existing keys.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_runtime::{Runtime, Scope};
use tokio::time::{Instant, sleep};

use crate::session::{CONNECTION, Request, Session, Setup, TIMEOUT, Verdict};
use crate::{Load, LoadError, Operation};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns true if any server of the load has a key in the range of the load's keys. Only Plinth's protocols search the
/// whole range.
///
/// # Errors
/// The load is invalid, or a server refuses the read or does not serve it within the load's timeout.
pub async fn has_keys(runtime: &Runtime, load: &Load) -> Result<bool, LoadError> {
    let addresses = load.check()?;
    let servers = addresses.len();
    let (scope, _guard) = Scope::new();
    let setup = Arc::new(Setup::new(runtime, &scope, load.clone(), addresses));

    // Nothing proves that the URLs belong to one cluster.
    for server in 0..servers {
        let mut session = Session::new(Arc::clone(&setup), server);
        let deadline = Instant::now() + load.timeout;
        loop {
            let Verdict::Failed(code) = session.send(Request::One(Operation::Range, 0)).await
            else {
                return Ok(true);
            };
            if code == ErrorCode::KeyNotFound.as_str() {
                break;
            }

            let busy = [ErrorCode::NotReady, ErrorCode::Overloaded, ErrorCode::DeadlineExceeded];
            let is_busy = busy.iter().any(|busy| code == busy.as_str());
            if !is_busy || Instant::now() >= deadline {
                let is_transient = is_busy || code == CONNECTION || code == TIMEOUT;
                return Err(LoadError::Search { code, is_transient });
            }
            sleep(RETRY_PAUSE).await;
        }
    }
    Ok(false)
}
