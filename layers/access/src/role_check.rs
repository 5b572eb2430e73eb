//! Holds requests back while a gateway that has just started finds out whether a standby has replaced its cluster.

use plinth_client::Topology;
use tokio::sync::watch;

/// The state of that check. Cheap to clone.
#[derive(Clone, Default)]
pub struct RoleCheck(watch::Sender<bool>);

impl RoleCheck {
    /// Ends the check, which releases the waiting requests.
    pub fn finish(&self) {
        self.0.send_replace(true);
    }

    /// Returns true if requests must wait. Those of a cluster without a standby never do.
    pub fn is_pending(&self, topology: &Topology) -> bool {
        topology.backups().has_standby && !*self.0.borrow()
    }

    pub(crate) async fn until_finished(&self) {
        drop(self.0.subscribe().wait_for(|is_finished| *is_finished).await);
    }
}
