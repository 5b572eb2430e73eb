//! Gives a newcomer the summary of all changes before its copy.
//!
//! That means reading the shard's whole archive, which can outlast a request. The read continues regardless, and the
//! newcomer's next attempt finds the summaries of the segments in the cache. One request is served at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use plinth_api::storage::{SummaryRequest, SummaryResponse};
use plinth_service::{Exit, Reply};
use plinth_types::Value;

use crate::format::history::summarizer::SummaryPlan;
use crate::format::history::summary::Summary;
use crate::refusal::Refusal;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::env::Env;
use crate::support::shards::Shards;

pub(crate) struct SummarySource {
    env: Arc<Env>,
    waiting: VecDeque<(SummaryRequest, Reply<SummaryResponse>)>,
    reads: InFlight<Box<SummaryRead>>,
}

/// A summary that has been read.
pub(crate) struct SummaryRead {
    request: SummaryRequest,
    reply: Reply<SummaryResponse>,
    plan: SummaryPlan,
    summary: Summary,
}

impl SummarySource {
    pub(crate) fn new(env: Arc<Env>) -> SummarySource {
        SummarySource { env, waiting: VecDeque::new(), reads: InFlight::new() }
    }

    pub(crate) fn serve(
        &mut self,
        shards: &Shards,
        request: SummaryRequest,
        reply: Reply<SummaryResponse>,
    ) {
        self.waiting.push_back((request, reply));
        self.start_next(shards);
    }

    fn start_next(&mut self, shards: &Shards) {
        self.waiting.retain(|(_, reply)| !reply.is_closed());
        while self.reads.len() == 0
            && let Some((request, reply)) = self.waiting.pop_front()
        {
            let env = Arc::clone(&self.env);
            match plan(shards, &request) {
                Ok(plan) => self.reads.push(self.env.read_disk(move |store| {
                    let summary = env.summarizer.summarize(store, &plan);
                    Box::new(SummaryRead { request, reply, plan, summary })
                })),
                Err(refusal) => refuse(reply, refusal),
            }
        }
    }

    pub(crate) async fn read(&mut self) -> Box<SummaryRead> {
        self.reads.next().await
    }

    /// Sends a summary, or reads it again if history has expired meanwhile.
    pub(crate) fn finish(&mut self, shards: &Shards, read: SummaryRead) -> Result<(), Exit> {
        let SummaryRead { request, reply, plan, summary } = read;
        if shards.stream(plan.tag).is_some_and(|stream| stream.is_current(&plan)) {
            let record = summary.encode().map_err(|error| Exit::failure(error.to_string()))?;
            respond(reply, Ok(SummaryResponse { record: Value(record) }));
        } else {
            self.waiting.push_back((request, reply));
        }

        self.start_next(shards);
        Ok(())
    }
}

fn plan(
    shards: &Shards,
    &SummaryRequest { epoch, tag, through }: &SummaryRequest,
) -> Result<SummaryPlan, Refusal> {
    shards.orders().serves(epoch)?;
    let stream = shards.stream(tag).filter(|it| it.copy().is_none() && it.generation().is_some());
    let stream = stream.ok_or(Refusal::NoCopy(tag))?;
    if stream.durable().version < through {
        return Err(Refusal::Future { asked: through, at: stream.durable().version });
    }
    Ok(SummaryPlan { will_repeat: true, ..stream.summary_plan(through) })
}
