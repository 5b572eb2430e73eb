//! `plinth lock`: runs a command while holding a lock.
//!
//! The main thread supervises the command and makes no request meanwhile, so a cluster that hangs cannot keep it from
//! stopping the command in time. One other thread renews the lease, and one receives signals.
//!
//! With a TTL of 10 s, counted from when the last successful renewal was sent:
//!
//! | after | happens |
//! |---|---|
//! | 3.3 s | the next renewal, which is retried until it succeeds |
//! | 8 s | SIGTERM to the command and its descendants |
//! | 10 s | SIGKILL; from now on the lease may expire, and another process may get the lock |

pub(crate) mod flags;
mod holder;
mod process_tree;
mod signals;

use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::ErrorCode;
use plinth_api::leases::LeaseId;
use plinth_types::Key;
use rustix::process::Signal;
use tokio::time::Instant;

use self::flags::LockArgs;
use self::holder::Holder;
use self::process_tree::ProcessTree;
use crate::connection::request::Refused;
use crate::output::escapes::escape;
use crate::output::{ErrorKind, FAILURE, fail, note};
use crate::shared::arguments::bytes_of;
use crate::shared::leases::{self, Renewer};
use crate::shared::stop::{Stop, end};

/// The exit status if the lock is still taken after `--timeout`: `EX_TEMPFAIL` of sysexits.h.
const TIMED_OUT: u8 = 75;
/// The exit status if the lock was lost before the command had exited.
const LOST: u8 = 76;
/// The longest time between SIGTERM and SIGKILL.
const LONGEST_GRACE: Duration = Duration::from_secs(10);
const KEY_CHANGED: &str = "its key has expired, or was deleted or overwritten";

/// A message to the main thread.
enum Event {
    Signal(Signal),
    /// A renewal that was sent at this time has succeeded.
    Renewed(Instant),
    RenewalFailed(String),
    Lost(&'static str),
}

/// The state that decides the effect of a signal.
enum Phase {
    /// A signal ends this process. The lease is revoked first, or it would block the queue for a TTL.
    Waiting(Option<LeaseId>),
    /// A signal is forwarded to the command.
    Holding,
}

/// Acquires the lock, runs the command and releases the lock.
pub(crate) fn lock(args: &LockArgs) -> ExitCode {
    match args.child_of {
        Some(parent) => process_tree::become_command(parent, &args.command),
        None => run(args).map_or_else(|stop| end(Err(stop)), ExitCode::from),
    }
}

fn run(args: &LockArgs) -> Result<u8, Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let shown = escape(key.as_bytes());
    let (sender, events) = mpsc::channel();
    let Some(holder) = acquire(args, &key, sender.clone())? else {
        let mut taken =
            Refused::of_kind(ErrorKind::ConditionFailed, format!("the lock {shown} is taken"));
        taken.status = TIMED_OUT;
        return Err(taken.into());
    };
    let ask = &holder.ask;
    let mut tree = start(args, &holder, sender).map_err(|error| {
        leases::discard(ask, holder.lease.lease);
        Refused::new(FAILURE, format!("cannot start the command: {error}"))
    })?;
    let ttl = Duration::from_secs(args.ttl.seconds());
    let grace = LONGEST_GRACE.min(ttl / 5);
    let status = match supervise(&mut tree, &events, holder.renewed_at, ttl - grace, grace) {
        Ok(status) => status,
        Err(reason) => {
            // The message comes second, because writing to a pipe may block.
            tree.stop(grace);
            let _ = fail(LOST, &format!("lost the lock {shown} and stopped the command: {reason}"));
            leases::discard(ask, holder.lease.lease);
            return Ok(LOST);
        }
    };
    match holder.release() {
        Ok(()) => {}
        Err(refused) if refused.is(ErrorCode::CheckFailed) => {
            let _ = fail(
                LOST,
                &format!("lost the lock {shown}: {KEY_CHANGED}; the command exited with {status}"),
            );
            return Ok(LOST);
        }
        Err(Refused { message, .. }) => {
            note!("plinth: warning: cannot release {shown}, which expires by itself: {message}");
        }
    }
    Ok(status)
}

/// Waits for the lock. From then on, signals are sent to `events`.
fn acquire(args: &LockArgs, key: &Key, events: Sender<Event>) -> Result<Option<Holder>, Refused> {
    let phase = Arc::new(Mutex::new(Phase::Waiting(None)));
    let (current, ask) = (Arc::clone(&phase), args.common.ask.clone());
    let on_signal = move |signal: Signal| {
        // The mutex stays locked, so that the command cannot start after the revocation.
        match *current.lock() {
            Phase::Waiting(lease) if signal != Signal::CHILD => {
                if let Some(lease) = lease {
                    leases::discard(&ask, lease);
                }
                let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
            }
            _ => drop(events.send(Event::Signal(signal))),
        }
    };
    signals::listen(on_signal)
        .map_err(|error| Refused::new(FAILURE, format!("cannot receive signals: {error}")))?;

    let enter = |next| *phase.lock() = next;
    let on_grant = |lease| enter(Phase::Waiting(Some(lease)));
    let holder =
        Holder::acquire(&args.common.ask, key, args.ttl, args.timeout, args.tickets, on_grant);
    enter(Phase::Holding);
    holder
}

/// Starts the renewing thread and the command.
fn start(args: &LockArgs, holder: &Holder, events: Sender<Event>) -> io::Result<ProcessTree> {
    let renewer = Renewer::new(&holder.ask, &holder.lease, holder.renewed_at);
    let kept = holder.clone();
    std::thread::Builder::new().spawn(move || keep(&kept, renewer, &events))?;
    let variables = [
        ("PLINTH_LOCK_KEY", args.key.clone()),
        ("PLINTH_LOCK_OWNER", holder.owner.clone().into()),
        ("PLINTH_LOCK_TOKEN", holder.token.to_string().into()),
    ];
    ProcessTree::spawn(&args.command, &variables, args.common.ask.json)
}

/// Renews the lease and checks the key, until the main thread no longer listens.
fn keep(holder: &Holder, mut renewer: Renewer, events: &Sender<Event>) {
    loop {
        let event = match renewer.renew_when_due() {
            Ok(sent_at) => Event::Renewed(sent_at),
            Err(refused) if refused.is(ErrorCode::NotFound) => {
                Event::Lost("its lease has expired or was revoked")
            }
            Err(refused) => Event::RenewalFailed(refused.message),
        };
        let is_renewed = matches!(event, Event::Renewed(_));
        if events.send(event).is_err() {
            return;
        }
        // The lease survives if someone deletes or overwrites the key.
        if is_renewed && holder.is_displaced(renewer.gateway(), renewer.limit) {
            let _ = events.send(Event::Lost(KEY_CHANGED));
        }
    }
}

/// Forwards signals until the command exits, and returns its status. Fails with the reason as soon as the lock is lost,
/// or once the last renewal is older than `patience`.
fn supervise(
    tree: &mut ProcessTree,
    events: &Receiver<Event>,
    mut renewed_at: Instant,
    patience: Duration,
    grace: Duration,
) -> Result<u8, String> {
    let (mut last_failure, mut is_interrupted) = (None, false);
    loop {
        match events.recv_timeout(patience.saturating_sub(renewed_at.elapsed())) {
            Ok(Event::Renewed(sent_at)) => (renewed_at, last_failure) = (sent_at, None),
            Ok(Event::RenewalFailed(message)) => last_failure = Some(message),
            Ok(Event::Lost(reason)) => return Err(reason.to_owned()),
            Ok(Event::Signal(Signal::CHILD)) => {}
            Ok(Event::Signal(signal)) => {
                is_interrupted |= [Signal::INT, Signal::QUIT, Signal::TERM].contains(&signal);
                if !signals::is_from_keyboard(signal) {
                    tree.signal_command(signal);
                }
            }
            Err(_) if tree.exit().is_some() => {}
            Err(_) => {
                let cause = last_failure.as_deref().unwrap_or("no response");
                return Err(format!("its lease could not be renewed in time: {cause}"));
            }
        }
        if let Some(exit) = tree.exit() {
            // A shell that is killed leaves its current program running, which must not outlast the lock.
            if is_interrupted || exit.is_killed {
                tree.stop(grace);
            }
            return Ok(exit.status);
        }
    }
}
