//! Changes that are asked for. The task that makes every change of the epoch's configuration
//! ([`crate::distributor`]) makes these too, one at a time.
//!
//! A change is judged as a whole before anything is done, and refused if the config team could not store it. It is
//! then committed ([`crate::config_commit`]), and only then answered. One that asks for other components ends the epoch
//! after that: the next recovery recruits by it.
//! Whatever fails on the way ends the director, and the caller hears that the outcome is not known: the next epoch
//! has the change or has it not, whole.

use std::sync::Arc;

use plinth_api::backup::ChangeBackup;
use plinth_api::config::PatchState;
use plinth_api::config_change::ConfigChange;
use plinth_system_config::backup::BackupChange;

use crate::config_commit::preflight::Requirement;
use crate::config_commit::{Account, CurrentPlan, commit_traced, tenancy};
use crate::epoch::change_queue::WaitingChange;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;

/// Makes a change, or answers why not.
pub(crate) async fn carry_out(
    ctx: &EpochContext,
    current: &CurrentPlan,
    account: &mut Account,
    WaitingChange { request, queued_at, reply }: WaitingChange,
) -> Result<(), Fatal> {
    let plan = Arc::clone(&current.borrow());
    // A caller that has gone gets no answer, here and below.
    let mut judged = match request.judge(&plan.recorded, &ctx.nodes().nodes().collect()) {
        Ok(judged) => judged,
        Err(failure) => {
            let _ = reply.send(Err(failure));
            return Ok(());
        }
    };
    let Some(mut next) = judged.next.take_if(|_| !request.dry_run) else {
        let _ = reply.send(Ok(judged.answer(judged.unmade(request.dry_run), ctx.epoch)));
        return Ok(());
    };

    // A primary that a standby succeeds must stop accepting commits, even if no further epoch can become ready.
    let is_demotion = matches!(
        request.change,
        ConfigChange::Backup(ChangeBackup { change: BackupChange::Demote { .. } })
    );
    let team = plan.layout().config_team();
    let requirement = Requirement::for_change(plan.parameters(), &next.config.parameters);
    if !is_demotion
        && let Err(failure) = account.preflight.check(ctx, team, requirement, queued_at).await
    {
        let _ = reply.send(Err(failure));
        return Ok(());
    }

    tenancy::settle(ctx, &plan, &mut next).await?;
    let (config_version, what) = (next.config.config_version, judged.what.clone());
    tracing::info!(target: "plinth_audit", %config_version, what, "the configuration is changed");
    let told = request.change.summary(&what);
    commit_traced(ctx, current, account, next, told, Some(&request)).await?;
    let _ = reply.send(Ok(judged.answer(PatchState::Durable, ctx.epoch)));
    if judged.begins_epoch {
        return Err(Fatal::planned(match request.change {
            ConfigChange::Backup(_) => what,
            _ => format!("parameters were changed: {what}"),
        }));
    }
    Ok(())
}
