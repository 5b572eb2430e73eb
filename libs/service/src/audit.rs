//! The audit log: who has changed the cluster, and who was refused. Events of the target `plinth_audit`.

use std::net::SocketAddr;
use std::time::Duration;

use http::{Method, Request, StatusCode, Uri};
use parking_lot::Mutex;
use plinth_api::HEADER_FROM;
use tokio::time::Instant;

use crate::caller::{Access, Caller, KnownUser};

/// Refusals that are noted within [`WINDOW`]: a caller guessing tokens must not fill the disk.
const REFUSALS: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// A request, as far as the audit log tells of it.
pub(crate) struct Asked {
    method: Method,
    uri: Uri,
    from: String,
    address: SocketAddr,
    /// Whether only the administrator may make it, and it changes something.
    is_act: bool,
}

impl Asked {
    pub(crate) fn new<B>(
        request: &Request<B>,
        address: SocketAddr,
        access: Option<Access>,
    ) -> Asked {
        let from = request.headers().get(HEADER_FROM).and_then(|from| from.to_str().ok());
        Asked {
            method: request.method().clone(),
            uri: request.uri().clone(),
            from: from.unwrap_or_default().to_owned(),
            address,
            is_act: access == Some(Access::Administrator) && !request.method().is_safe(),
        }
    }

    /// Describes a POST to a fixed path, which is noted whatever its status.
    pub(crate) fn post(path: &'static str, address: SocketAddr) -> Asked {
        Asked {
            method: Method::POST,
            uri: Uri::from_static(path),
            from: String::new(),
            address,
            is_act: true,
        }
    }
}

/// The log of one service.
pub(crate) struct Audit(Mutex<Refusals>);

struct Refusals {
    since: Instant,
    noted: u32,
    left_out: u32,
}

impl Audit {
    pub(crate) fn new() -> Audit {
        Audit(Mutex::new(Refusals { since: Instant::now(), noted: 0, left_out: 0 }))
    }

    /// Notes an answer where it is one to note.
    pub(crate) fn note(
        &self,
        asked: &Asked,
        caller: Option<Caller>,
        user: Option<&KnownUser>,
        status: StatusCode,
        request_id: &str,
    ) {
        let is_act = asked.is_act && caller.is_some();
        let is_refused = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        if !is_act && !is_refused {
            return;
        }
        let left_out = if is_refused {
            let Some(left_out) = self.may_note() else { return };
            left_out
        } else {
            0
        };
        let Asked { method, uri, from, address, .. } = asked;
        let (path, status) = (uri.path(), status.as_u16());
        let user = user.map(|user| user.name.as_str()).unwrap_or_default();
        let address = address.ip().to_string();
        let what = if is_refused { "refused" } else { "administrative act" };
        tracing::info!(
            target: "plinth_audit",
            ?caller, user, address, from, %method, path, status, request_id, left_out,
            "{what}",
        );
    }

    /// Whether a refusal is noted, with how many before it were not.
    fn may_note(&self) -> Option<u32> {
        let mut refusals = self.0.lock();
        if refusals.since.elapsed() >= WINDOW {
            let left_out = refusals.left_out;
            *refusals = Refusals { since: Instant::now(), noted: 1, left_out: 0 };
            return Some(left_out);
        }
        if refusals.noted >= REFUSALS {
            refusals.left_out += 1;
            return None;
        }
        refusals.noted += 1;
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusals_without_end_are_counted_and_not_told_one_by_one() {
        let audit = Audit::new();
        let noted = (0..REFUSALS + 7).filter(|_| audit.may_note().is_some()).count();
        assert_eq!(noted, REFUSALS as usize);
        tokio::time::advance(WINDOW).await;
        assert_eq!(audit.may_note(), Some(7));
        assert_eq!(audit.may_note(), Some(0));
    }
}
