//! Compares the states that a cluster serves with the ledger, in either role.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::gateway::Page;
use plinth_api::{Endpoint, Nothing};
use plinth_client::Lease;
use plinth_data::{StandbyView, standby_view};
use plinth_types::Version;
use tokio::time::sleep;

use super::site::{REQUEST, Site};
use super::trial::{STATE, Trial, now};
use super::writer::LONG_LEASES;
use crate::backup::states::{self, State, WITHIN};

const LIST_STALE: Endpoint<Nothing, Page> = Endpoint::get("/v1/keys?consistency=stale");

/// The pause between two looks at a standby. It is about as long as a commit, so that states between segments are seen too.
const STANDBY_PAUSE: Duration = Duration::from_millis(20);
const PRIMARY_PAUSE: Duration = Duration::from_millis(500);
/// The pause between two listings at a standby's gateways.
const LISTING_PAUSE: Duration = Duration::from_secs(1);

/// Never returns. A read that fails shows nothing, and violations are reported where they are found.
pub(super) async fn run(trial: &Trial, site: &Site) {
    let (mut checked, mut next_listing) = (Version::ZERO, Duration::ZERO);
    loop {
        if let Some(topology) = site.database.topology() {
            trial.newest_epoch.set(trial.newest_epoch.get().max(topology.epoch()));
        }
        if !site.database.is_standby() {
            let _ = check_primary(trial, site).await;
            sleep(PRIMARY_PAUSE).await;
            continue;
        }

        // The standby's own version stands still between its commits.
        if let Ok(view) = view(site).await
            && view.local != checked
            && check_standby(trial, site, &view).await.is_ok()
        {
            checked = view.local;
        }
        if now() >= next_listing {
            let _ = check_listing(trial, site).await;
            next_listing = now() + LISTING_PAUSE;
        }
        sleep(STANDBY_PAUSE).await;
    }
}

pub(super) async fn view(site: &Site) -> anyhow::Result<StandbyView> {
    let began = now();
    let view = standby_view(&site.restorer, WITHIN).await?.context("the cluster is no standby")?;
    site.last_view.set(site.last_view.get().max(began));
    Ok(view)
}

/// Checks and returns the state of a view, with the primary's version.
pub(super) async fn check_standby(
    trial: &Trial,
    site: &Site,
    view: &StandbyView,
) -> anyhow::Result<State> {
    let rows = states::read(&site.restorer, Some(view.local)).await?.rows;
    let state = State { version: view.primary, rows };
    let source = format!("the standby {} (its own version {})", site.side, view.local);
    trial.check_state(&source, &state)?;
    trial.judge(STATE, check_lease_rows(&state).context(source))?;
    trial.runtime.mark("standby.state_checked");
    Ok(state)
}

/// Checks and returns the latest state of a primary.
pub(super) async fn check_primary(trial: &Trial, site: &Site) -> anyhow::Result<State> {
    let state = states::read(&site.database, None).await?;
    site.note_version(state.version);
    let source = format!("the primary {}", site.side);
    trial.check_state(&source, &state)?;
    trial.judge(STATE, check_lease_rows(&state).context(source))?;
    Ok(state)
}

/// Checks a stale read of all keys at a gateway.
pub(super) async fn check_listing(trial: &Trial, site: &Site) -> anyhow::Result<()> {
    let page = site.call(&LIST_STALE, &Nothing {}, REQUEST).await?;
    ensure!(page.cursor.is_none(), "the listing has more than one page");
    let state = trial.ledger().listed_state(page);
    trial.check_state(&format!("a stale listing at {}", site.side), &state)?;
    trial.runtime.mark("standby.listing_checked");
    Ok(())
}

/// Checks that the long leases have their system keys. A short one loses its record before its keys.
fn check_lease_rows(state: &State) -> anyhow::Result<()> {
    let long = state.rows.iter().filter(|(key, _)| key.0.starts_with(LONG_LEASES.as_bytes()));
    for (key, row) in long {
        let version = state.version;
        let lease =
            row.lease.with_context(|| format!("at version {version}, {key} has no lease"))?;
        let needed = Lease::record_key(lease);
        ensure!(state.rows.contains_key(&needed), "at version {version}, {key} lacks {needed}");
    }
    Ok(())
}
