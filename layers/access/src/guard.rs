//! Stops a request whose caller loses access while the request waits for a new epoch.
//!
//! A gateway that is cut off authorizes requests by the last users that it knows, and they then wait for the cluster. When
//! the gateway returns, it must not carry them out for a caller whose access was revoked in the meantime.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::OnceLock;
use std::task::Poll;

use plinth_api::ErrorCode;
use plinth_service::Failure;

use super::gatekeeper::Gatekeeper;
use super::principal::Principal;

/// The principal for which a request runs, once it has been authenticated.
#[derive(Default)]
pub struct AccessGuard(OnceLock<Principal>);

impl AccessGuard {
    /// Records the principal with which the request was first admitted.
    pub fn admit(&self, principal: &Principal) {
        self.0.get_or_init(|| principal.clone());
    }

    /// Returns the principal of the request's first step, or `None` before that.
    pub fn admitted(&self) -> Option<&Principal> {
        self.0.get()
    }

    /// Runs a request, and checks its caller again before it continues in another epoch.
    pub async fn run<T, E: From<Failure>>(
        &self,
        gatekeeper: &Gatekeeper,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut request = pin!(request);
        let mut known_epoch = None;

        // A request advances only when it is polled, so the check needs no wake-up of its own.
        poll_fn(|context| {
            let epoch = gatekeeper.database.topology().map(|it| it.epoch());
            let before = std::mem::replace(&mut known_epoch, epoch);
            if before.is_some() && before != epoch && !self.is_still_admitted(gatekeeper) {
                // A write may have committed before the change, so this cannot be reported as a refusal.
                let detail = "the caller's access changed while the request waited for a recovery";
                return Poll::Ready(Err(E::from(Failure::new(
                    ErrorCode::DeadlineExceeded,
                    detail,
                ))));
            }
            request.as_mut().poll(context)
        })
        .await
    }

    fn is_still_admitted(&self, gatekeeper: &Gatekeeper) -> bool {
        let Some(admitted) = self.0.get() else { return true };
        gatekeeper.refresh(admitted).is_ok_and(|now| now.keeps_rights_of(admitted))
    }
}
