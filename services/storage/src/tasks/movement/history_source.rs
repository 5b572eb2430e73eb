//! Serves a tag's earlier history to a new copy. The read notices by itself if its period expires, so it needs no state.

use plinth_api::storage::{HistoryRequest, PackedResponse};
use plinth_service::Reply;
use plinth_types::Value;

use crate::refusal::Refusal;
use crate::support::command::{refuse, respond};
use crate::support::env::Env;
use crate::support::shards::Shards;

/// Begins to read a page of history, and responds when that is done.
pub(crate) fn serve_history(
    env: &Env,
    shards: &mut Shards,
    request: &HistoryRequest,
    reply: Reply<PackedResponse>,
) {
    let &HistoryRequest { epoch, tag, through, ref cursor, limit_bytes } = request;
    let plan = shards.orders().serves(epoch).and_then(|()| {
        let stream = shards.stream(tag).ok_or(Refusal::NoCopy(tag))?;
        stream.export_history(
            through,
            cursor.as_ref().map(Value::as_bytes),
            env.context.runtime().unix_ms(),
        )
    });
    let plan = match plan {
        Ok(plan) => plan,
        Err(refusal) => {
            if matches!(refusal, Refusal::Future { .. }) {
                // An idle shard would not reach the version by itself.
                shards.want(tag, through.plus(1));
            }
            return refuse(reply, refusal);
        }
    };

    let limit = usize::try_from(limit_bytes).unwrap_or(usize::MAX).min(env.limits.page_bytes);
    let read = env.read_archive(move |store| {
        if !reply.is_closed() {
            let page = plan.read(store, limit).map(|it| PackedResponse { record: Value(it) });
            respond(reply, page.map_err(Refusal::from));
        }
    });
    drop(env.context.scope().spawn("giving history", read));
}
