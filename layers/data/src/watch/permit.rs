//! Limits the number of watches, in all and of each tenant, and keeps checking their callers' grants.

use std::sync::Arc;

use plinth_access::gatekeeper::Gatekeeper;
use plinth_access::principal::Principal;
use plinth_access::tenant::OpenWatch;
use plinth_api::ErrorCode;
use plinth_service::Failure;
use plinth_system_config::Permission;
use plinth_types::KeyRange;

use crate::pool::{Claim, Pool};

pub(super) struct WatchPermits {
    gatekeeper: Arc<Gatekeeper>,
    slots: Pool,
}

/// One caller's permission to watch one range.
pub(crate) struct WatchPermit {
    gatekeeper: Arc<Gatekeeper>,
    principal: Principal,
    pub(crate) range: KeyRange,
    _counted: OpenWatch,
    _slot: Claim,
}

impl WatchPermits {
    pub(super) fn new(gatekeeper: Arc<Gatekeeper>, watches: usize) -> WatchPermits {
        WatchPermits { gatekeeper, slots: Pool::new(watches) }
    }

    pub(super) fn issued(&self) -> usize {
        self.slots.used()
    }

    pub(super) fn issue(
        &self,
        principal: &Principal,
        range: KeyRange,
    ) -> Result<WatchPermit, Failure> {
        principal.may(Permission::Watch, &range)?;
        let counted = principal.tenant().open_watch()?;
        let slot = self.slots.try_take(principal.tenant()).ok_or_else(|| {
            Failure::new(ErrorCode::Overloaded, "too many watches are open at this gateway")
        })?;
        Ok(WatchPermit {
            gatekeeper: Arc::clone(&self.gatekeeper),
            principal: principal.clone(),
            range,
            _counted: counted,
            _slot: slot,
        })
    }
}

impl WatchPermit {
    /// Waits until [`WatchPermit::check`] can be relied on, which takes time only after a pause of the gateway.
    pub(crate) async fn until_fresh(&self) {
        self.gatekeeper.until_fresh().await;
    }

    /// Fails if the caller's token or grant is no longer valid. Call it after waiting, before returning data.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.gatekeeper.refresh(&self.principal)?.may(Permission::Watch, &self.range)
    }
}
