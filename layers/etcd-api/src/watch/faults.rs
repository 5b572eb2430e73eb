//! Deliberate bugs of a watch stream, which simulations must notice. The real runtime never has them.

use plinth_etcd::WatchResponse;
use plinth_runtime::Runtime;
use plinth_types::Version;

use super::machine::Machine;

/// The bugs of one step of a stream.
#[derive(Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) progress_ahead: bool,
    pub(super) split_revision: bool,
}

impl Faults {
    pub(super) fn choose(runtime: &Runtime) -> Faults {
        Faults {
            progress_ahead: runtime.fault("gateway.etcd_progress_ahead"),
            split_revision: runtime.fault("gateway.etcd_split_revision"),
        }
    }

    /// The response to a request for progress overtakes the events before it. Returns true if it has been sent that way.
    pub(super) fn sends_progress_ahead(self, machine: &mut Machine, revision: Version) -> bool {
        if self.progress_ahead {
            machine.learn_revision(revision);
            machine.send_progress(revision, 1);
        }
        self.progress_ahead
    }

    /// The first of several events is sent alone, as if its response were complete.
    pub(super) fn on_responses(self, responses: Vec<WatchResponse>) -> Vec<WatchResponse> {
        if !self.split_revision {
            return responses;
        }

        let mut split = Vec::new();
        for mut response in responses {
            if response.events.len() > 1 {
                let rest = response.events.split_off(1);
                split.push(WatchResponse { fragment: false, ..response.clone() });
                response.events = rest;
            }
            split.push(response);
        }
        split
    }
}
