//! Termination signals.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::output::{FAILURE, fail, redraw};

/// Asks for a stop at SIGINT, SIGTERM and SIGHUP.
pub(crate) fn stop_on_signals(stop: watch::Sender<bool>) -> io::Result<()> {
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

/// At SIGINT or SIGTERM, prints the error that `clean_up` returns and exits, even if the main thread is blocked. SIGHUP
/// is left alone, so that `nohup` works.
pub(crate) fn on_interrupt(clean_up: impl FnOnce() -> String + Send + 'static) {
    let wait = || -> io::Result<()> {
        tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
            let mut interrupt = signal(SignalKind::interrupt())?;
            let mut terminate = signal(SignalKind::terminate())?;
            tokio::select! {
                biased;
                _ = interrupt.recv() => Ok(()),
                _ = terminate.recv() => Ok(()),
            }
        })
    };
    std::thread::spawn(move || {
        if wait().is_ok() {
            let message = clean_up();
            // Keep the lock, or the main thread could draw over the message.
            let _stderr = io::stderr().lock();
            redraw("");
            let _ = fail(FAILURE, &message);
            std::process::exit(FAILURE.into());
        }
    });
}
