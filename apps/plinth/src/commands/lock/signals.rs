//! Receives the signals that `plinth lock` forwards to its command, and SIGCHLD.

use std::fs::File;
use std::io;
use std::task::Poll;

use rustix::process::{Signal, getpgrp};
use tokio::signal::unix::{SignalKind, signal};

const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Calls `each` on another thread for every signal that arrives after this function has returned.
pub(super) fn listen(each: impl Fn(Signal) + Send + 'static) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    // A handler would keep the command from inheriting that a signal is ignored, on which `nohup` relies.
    let wanted = FORWARDED.into_iter().filter(|kind| !plinth_os::is_signal_ignored(*kind));
    let mut streams = Vec::new();
    for kind in wanted.chain([Signal::CHILD]) {
        let _context = runtime.enter();
        streams.push((kind, signal(SignalKind::from_raw(kind.as_raw()))?));
    }
    std::thread::Builder::new().spawn(move || {
        loop {
            let received = runtime.block_on(std::future::poll_fn(|context| {
                for (kind, stream) in &mut streams {
                    if stream.poll_recv(context) == Poll::Ready(Some(())) {
                        return Poll::Ready(*kind);
                    }
                }
                Poll::Pending
            }));
            // Outside the runtime, `each` may send blocking requests.
            each(received);
        }
    })?;
    Ok(())
}

/// Returns true if the signal presumably comes from a key such as Ctrl-C. The terminal has then sent it to the command
/// as well, and many programs take a second one as the order to skip their cleanup.
pub(super) fn is_from_keyboard(signal: Signal) -> bool {
    let foreground = || rustix::termios::tcgetpgrp(File::open("/dev/tty").ok()?).ok();
    [Signal::INT, Signal::QUIT].contains(&signal) && foreground() == Some(getpgrp())
}
