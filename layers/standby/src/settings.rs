//! Takes the primary's users and parameters.
//!
//! The users are copied as a whole. A parameter is set when the primary changes it, so an operator can give the standby
//! another value, and the standby keeps its own if its nodes do not suffice.

use std::collections::BTreeMap;

use plinth_api::ErrorCode;
use plinth_backup::jobs::{Config, Order};
use plinth_backup::{Error, Store, original_config};
use plinth_system_config::backup::{PrimarySettings, StandbyChange};

use crate::holder::Holder;
use crate::old_data;
use crate::succession::chosen_parameters;

/// Takes the settings of a primary with this configuration.
pub(crate) async fn adopt(
    holder: &Holder<'_>,
    store: &Store,
    primary: &Config,
) -> Result<(), Error> {
    let (level, own_level) =
        (primary.format_level, holder.env.topology()?.live.recorded.config.format_level);
    if level > own_level {
        return Err(Error::Refused(format!(
            "the primary has format level {level}, and this standby only {own_level}; run `plinth config raise {level}` here"
        )));
    }

    let at = holder.claim.save(|_| {}).await?;
    let settings = Box::new(PrimarySettings::of(primary));
    holder.change(StandbyChange::Follow { at, settings }).await?;
    // The last segments of a primary may be applied after its successor is known.
    if primary.cluster_id != holder.claim.job().await.primary.cluster {
        return Ok(());
    }
    adopt_parameters(holder, store, chosen_parameters(&primary.parameters)).await?;
    let edit = holder.claim.edit(|job| {
        job.adopted = Some(primary.stamp());
        job.has_succession = old_data::has_succession(primary, job.has_succession);
    });
    edit.await;
    Ok(())
}

async fn adopt_parameters(
    holder: &Holder<'_>,
    store: &Store,
    wanted: BTreeMap<String, u64>,
) -> Result<(), Error> {
    // A new standby was founded with the parameters that its plan names, unless that object has expired since.
    let known = match holder.claim.job().await.parameters {
        Some(known) => known,
        None => match original_config(store, holder.restore).await {
            Ok(founding) => chosen_parameters(&founding.parameters),
            Err(error) if error.is_damage() => BTreeMap::new(),
            Err(error) => return Err(error),
        },
    };
    // A parameter that is new in this release needs no change while it has its default. An older director would refuse it.
    let own = chosen_parameters(&holder.env.topology()?.live.recorded.config.parameters);
    let mut changes = wanted.clone();
    changes.retain(|name, value| known.get(name).or(own.get(name)) != Some(value));

    // Some changes are valid only together. If one is impossible here, the others must still be made.
    let is_refused = !changes.is_empty() && set(holder, changes.clone()).await?.is_some();
    for (name, value) in changes {
        let refusal =
            if is_refused { set(holder, [(name.clone(), value)].into()).await? } else { None };
        let warning = refusal.map(|why| {
            format!("the primary has {name}={value}, which this cluster cannot take: {why}")
        });
        holder.claim.edit(|job| job.warn(&name, warning)).await;
    }
    holder.claim.edit(|job| job.parameters = Some(wanted)).await;
    Ok(())
}

/// Sets parameters, and returns the reason if they are refused.
async fn set(holder: &Holder<'_>, changes: BTreeMap<String, u64>) -> Result<Option<String>, Error> {
    match (holder.env.order)(Order::Parameters(changes)).await {
        Ok(()) => Ok(None),
        Err(problem)
            if matches!(problem.code, ErrorCode::InvalidRequest | ErrorCode::Unsatisfiable) =>
        {
            Ok(Some(problem.detail))
        }
        Err(problem) => {
            Err(Error::Unavailable(format!("cannot set parameters: {}", problem.detail)))
        }
    }
}
