//! Removing the directory of a storage or log that the layout names no more.
//!
//! A director orders it, but the foreman obeys only what it has itself read at the coordinators,
//! linearizably: that the director's epoch is the latest, and that the recorded layout does not name
//! the directory. It looks twice: before it ends the worker, and when the worker's process has ended.
//! A storage that does not run can't be taken into a team as a whole copy, so between the second look and
//! the renaming nothing can come to depend on the directory. It is renamed, and
//! [deleted later](crate::cleaner).

use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::coordinator::COORDINATED_STATE;
use plinth_api::foreman::RetireWorker;
use plinth_service::{Context, Failure};
use tokio::sync::oneshot;

use crate::coordinators::Targets;
use crate::handle::{Handle, Message};
use crate::workers::Refusal;

/// How long a coordinator may take to tell what is recorded.
const ASK: Duration = Duration::from_secs(1);
/// How long a worker may take to end.
const END: Duration = Duration::from_secs(8);

/// Carries out an order to its end, even if the caller has gone.
pub(crate) async fn retire(
    context: &Context,
    coordinators: Targets,
    handle: Handle,
    request: RetireWorker,
) -> Result<(), Failure> {
    let (done, result) = oneshot::channel();
    let work = {
        let context = context.clone();
        async move {
            let retired = retire_now(&context, &coordinators, &handle, &request).await;
            // The caller may have gone.
            let _ = done.send(retired);
        }
    };
    drop(context.scope().spawn("retiring", work));
    result.await.unwrap_or_else(|_| Err(Refusal::Stopping.into()))
}

async fn retire_now(
    context: &Context,
    coordinators: &Targets,
    handle: &Handle,
    request: &RetireWorker,
) -> Result<(), Failure> {
    let RetireWorker { name, store, .. } = *request;
    check(context, coordinators, request).await?;
    handle.ask(|answer| Message::Retire(name, store, answer)).await?;
    let has_ended = handle.ended(name, END).await;
    let checked = match has_ended {
        true => check(context, coordinators, request).await,
        false => Err(Refusal::Running { name }.into()),
    };
    match checked {
        Ok(()) => handle.ask(|answer| Message::Discard(name, store, answer)).await,
        Err(failure) => {
            handle.ask(|answer| Message::Resume(name, answer)).await?;
            Err(failure)
        }
    }
}

/// Whether the coordinators agree that the directory is no longer needed.
async fn check(
    context: &Context,
    coordinators: &Targets,
    request: &RetireWorker,
) -> Result<(), Failure> {
    let RetireWorker { name, store, epoch } = *request;
    // A deliberate fault: the order is obeyed without a check.
    if context.runtime().fault("foreman.retire_unread") {
        return Ok(());
    }
    let mut last = Refusal::NoCoordinator { name, detail: "none is known".to_owned() };
    let targets = coordinators.borrow().clone();
    for coordinator in &targets {
        let held = context
            .peers()
            .call(coordinator, &COORDINATED_STATE, &Nothing {}, Some(epoch), ASK)
            .await;
        let holding = match held {
            Ok(holding) => holding,
            Err(error) => {
                last = Refusal::NoCoordinator { name, detail: error.to_string() };
                continue;
            }
        };
        let latest = holding.appointed.map(|appointed| appointed.epoch).unwrap_or_default();
        if latest != epoch {
            return Err(Refusal::StaleEpoch { given: epoch, latest }.into());
        }
        return match holding.recorded {
            Some(recorded) if !recorded.config.layout.names_store(store) => Ok(()),
            Some(_) | None => Err(Refusal::Named { name, store }.into()),
        };
    }
    Err(last.into())
}
