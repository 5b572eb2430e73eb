//! Termination signals.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Asks for a stop at SIGINT, SIGTERM and SIGHUP.
pub(crate) fn stop_on_signals(stop: watch::Sender<bool>) -> std::io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    // The scope's guard is let go without ending it: signals count as long as the process lives.
    let (scope, guard) = plinth_runtime::Scope::new();
    std::mem::forget(guard);
    scope.spawn("signals", async move {
        loop {
            tokio::select! {
                biased;
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
            }
            stop.send_replace(true);
        }
    });
    Ok(())
}
