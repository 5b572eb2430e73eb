//! Deliberate bugs, which the simulation's checks must notice. The real runtime has none of them.

use plinth_api::resolver::Resolution;
use plinth_runtime::Runtime;

use crate::machine::Resolver;

/// Transactions seem to have read nothing, or a read that is too old seems to have happened just now.
pub(crate) fn on_batch(runtime: &Runtime, resolver: &Resolver, batch: &mut Resolution) {
    if runtime.fault("resolver.ignore_reads") {
        batch.transactions.iter_mut().for_each(|footprint| footprint.reads.clear());
    }

    if runtime.fault("resolver.judge_too_old") {
        let oldest = resolver.oldest_at(batch.version);
        for footprint in &mut batch.transactions {
            if footprint.read_version.is_some_and(|read| read < oldest) {
                footprint.read_version = Some(batch.version.minus(1));
            }
        }
    }
}
