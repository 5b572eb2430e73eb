//! Aims faults at the phases of the first recovery, which migrates a recorded cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use futures::future::select_ok;
use plinth_api::coordinator::STATUS;
use plinth_api::{Client, Nothing, Target};
use plinth_simulation::When;
use plinth_system_config::RecoveryPhase;
use plinth_types::ServiceRef;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Shift;
use crate::nemesis::Directive;

/// The fault point that makes a director wait for [`LINGER`] before the work of each phase.
const LINGERS: &str = "director.lingers";
const LINGER: Duration = Duration::from_millis(300);
/// Random faults may keep the recovery from reaching a phase, so the attempt ends after this time.
const LIMIT: Duration = Duration::from_secs(20);
/// The most phases that one run interrupts.
const MOST_PHASES: usize = 4;
/// A fault comes within one of these times after a phase begins its work, in milliseconds. Phases differ that much in length.
const SPREADS_MS: [usize; 3] = [3, 15, 60];

/// Interrupts the recovery in a few phases, the earliest first.
pub(super) async fn interrupt_recovery(shift: &Shift<'_>) {
    let scene = shift.scene;
    let any_phase = |_| RecoveryPhase::ALL[scene.below(RecoveryPhase::ALL.len())];
    let phases: BTreeSet<RecoveryPhase> = (0..=scene.below(MOST_PHASES)).map(any_phase).collect();

    // Without random faults, the recovery is sure to reach the late phases.
    let is_quiet = scene.below(2) == 0;
    if is_quiet {
        shift.order(Directive::Quiet(LIMIT));
    }

    let faults = shift.operator.world.faults();
    faults.switch_on(LINGERS, When::Always);
    let interrupting = async {
        for phase in phases {
            let director = await_phase(shift, phase).await;
            shift.pause(0, SPREADS_MS[scene.below(SPREADS_MS.len())]).await;

            shift.note(format!("interrupts {director} in the phase {phase}"));
            scene.runtime.mark(format_args!("operator.interrupted.{phase}"));
            shift.order(Directive::Interrupt(director));
        }
    };
    let _ = timeout(LIMIT, interrupting).await;
    faults.switch_off(LINGERS);

    if is_quiet {
        shift.order(Directive::Quiet(Duration::ZERO));
    }
}

/// Returns a director at the moment at which it begins the work of a phase.
async fn await_phase(shift: &Shift<'_>, phase: RecoveryPhase) -> ServiceRef {
    let faults = shift.operator.world.faults();
    loop {
        // The fault point shows exactly when a director enters a phase, and the coordinators soon know which one it is.
        let entered = faults.fired(LINGERS);
        while faults.fired(LINGERS) == entered {
            sleep(Duration::from_millis(1)).await;
        }
        let work_begins = Instant::now() + LINGER;
        sleep(LINGER / 3).await;

        if let Ok(director) = director_in(shift, phase).await {
            sleep_until(work_begins).await;
            return director;
        }
    }
}

/// Returns the director, if the coordinators' leader sees it in this phase.
async fn director_in(shift: &Shift<'_>, phase: RecoveryPhase) -> anyhow::Result<ServiceRef> {
    let peers = &Client::new(shift.scene.peers.clone());
    let ask = async |target: &Target| {
        let status = peers.call(target, &STATUS, &Nothing {}, None, LINGER / 2).await?;
        ensure!(status.is_leader && status.phase == phase.as_str(), "{status:?}");
        Ok(status.director.context("no director")?.service)
    };
    let asking = shift.scene.coordinators.iter().map(|(_, target)| ask(target).boxed_local());
    Ok(select_ok(asking).await?.0)
}
