//! Callers that wait to hear that a version is committed. They hold its changes, and deliver them to watchers next.

use plinth_api::sequencer::{CommittedRequest, CommittedVersion};
use plinth_service::Reply;

use crate::machine::CommitProxy;
use crate::refusal::Refusal;

/// The maximum number of callers. A gateway has about one for each watched shard of a batch in flight.
const LIMIT: usize = 4_096;

#[derive(Default)]
pub(crate) struct CommitWaits(Vec<(CommittedRequest, Reply<CommittedVersion, Refusal>)>);

impl CommitWaits {
    /// Responds at once if the version is committed or the request is refused. Otherwise keeps the request.
    pub(crate) fn serve(
        &mut self,
        machine: &mut CommitProxy,
        request: CommittedRequest,
        reply: Reply<CommittedVersion, Refusal>,
    ) {
        // Callers ask every proxy, so an idle one collects requests that another has served.
        if self.0.len() >= LIMIT {
            self.0.retain(|(_, reply)| !reply.is_closed());
        }

        let result = match machine.known_committed(request.epoch) {
            Ok(version) if version >= request.version => Ok(CommittedVersion { version }),
            Ok(_) if self.0.len() < LIMIT => return self.0.push((request, reply)),
            Ok(_) => Err(Refusal::Full { waiting: LIMIT }),
            Err(refusal) => Err(refusal),
        };
        let _ = reply.send(result);
    }

    /// Tests the waiting requests again, after a commit or a change of the epoch.
    pub(crate) fn retry(&mut self, machine: &mut CommitProxy) {
        for (request, reply) in std::mem::take(&mut self.0) {
            if !reply.is_closed() {
                self.serve(machine, request, reply);
            }
        }
    }
}
