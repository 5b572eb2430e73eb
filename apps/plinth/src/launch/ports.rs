//! Ports on loopback for `plinth up` and `plinth dev`.
//!
//! A port is chosen well before its service binds it. It is therefore reserved with a lock, or a cluster that starts at the
//! same time would find it free too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::bail;
use parking_lot::Mutex;
use plinth_os::MachineLock;
use plinth_runtime::Runtime;

/// Where ports that must stay the same are taken from: below what the system gives to outgoing
/// connections, so that none of these takes one while its service is down.
const KEPT: std::ops::Range<u16> = 20_000..32_000;
/// How many ports are tried one after the other.
const TRIES: u16 = 200;

/// How often a port is asked about that a process may be about to let go, and the pause between.
const LOOKS: u32 = 25;
const PAUSE: Duration = Duration::from_millis(20);

/// The ports that this process has reserved. They stay reserved until it exits, because their services may restart.
static RESERVED: Mutex<BTreeMap<u16, MachineLock>> = Mutex::new(BTreeMap::new());

fn lock_name(port: u16) -> String {
    format!("plinth-port-{port}")
}

/// Reserves a port for this process. Returns false if it is in use, or reserved by another.
fn reserve(port: u16) -> bool {
    let mut reserved = RESERVED.lock();

    // Lock first, so that the trial below never takes a port that another cluster is about to bind. A system that
    // refuses such locks is left with the trial alone.
    let lock = match reserved.remove(&port) {
        Some(lock) => Some(lock),
        None => match MachineLock::try_acquire(&lock_name(port)) {
            Ok(None) => return false,
            result => result.ok().flatten(),
        },
    };

    let is_free = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    reserved.extend(lock.filter(|_| is_free).map(|lock| (port, lock)));
    is_free
}

/// Reserves a port now or in a moment: a process that was just killed holds it until it has ended.
fn reserve_soon(port: u16) -> bool {
    let look = |number| {
        if number > 0 {
            std::thread::park_timeout(PAUSE);
        }
        reserve(port)
    };
    (0..LOOKS).any(look)
}

/// Free ports that a cluster keeps, all different, and none of those that are `taken`.
///
/// # Errors
/// None was found.
pub(crate) fn pick_kept(
    runtime: &Runtime,
    count: usize,
    taken: &BTreeSet<u16>,
) -> anyhow::Result<Vec<u16>> {
    let mut picked = BTreeSet::new();
    for _ in 0..usize::from(TRIES) + count {
        if picked.len() == count {
            break;
        }
        let offset = runtime.random_u64() % u64::from(KEPT.end - KEPT.start);
        let port = KEPT.start + u16::try_from(offset).unwrap_or_default();
        if !taken.contains(&port) && reserve(port) {
            picked.insert(port);
        }
    }
    if picked.len() < count {
        bail!("could not find {count} free ports between {} and {}", KEPT.start, KEPT.end);
    }
    Ok(picked.into_iter().collect())
}

/// The first free port from `first` on that is not in `taken`.
fn next_free(first: u16, taken: &BTreeSet<u16>) -> Option<u16> {
    let take = |port| if port == first { reserve_soon(port) } else { reserve(port) };
    (first..=first.saturating_add(TRIES)).find(|port| !taken.contains(port) && take(*port))
}

/// Checks that a port is free, where a flag names one.
///
/// # Errors
/// It is taken.
pub(crate) fn check_named(flag: &str, named: Option<u16>) -> anyhow::Result<()> {
    match named {
        Some(port) if !reserve_soon(port) => bail!(taken_message(flag, port)),
        Some(_) | None => Ok(()),
    }
}

fn taken_message(flag: &str, port: u16) -> String {
    format!("port {port} of {flag} is taken: name a free one, or leave {flag} out")
}

/// A port as a flag names it, or the next free one from a default on.
///
/// # Errors
/// The named one is taken, or no other is free.
pub(crate) fn named_or_next(
    flag: &str,
    named: Option<u16>,
    default: u16,
    taken: &BTreeSet<u16>,
) -> anyhow::Result<u16> {
    match named {
        Some(port) if taken.contains(&port) || !reserve_soon(port) => {
            bail!(taken_message(flag, port))
        }
        Some(port) => Ok(port),
        None => match next_free(default, taken) {
            Some(port) => Ok(port),
            None => bail!("no port from {default} on is free: name one with {flag}"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_port_is_refused_when_named_and_passed_over_when_not() {
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = held.local_addr().unwrap().port();
        let none = BTreeSet::new();
        let error = named_or_next("--gateway-port", Some(port), 4000, &none).unwrap_err();
        assert!(error.to_string().contains(&port.to_string()), "{error}");
        assert_ne!(named_or_next("--gateway-port", None, port, &none).unwrap(), port);
    }

    #[test]
    fn a_port_that_is_let_go_in_a_moment_is_waited_for() {
        let none = BTreeSet::new();
        for named in [true, false] {
            let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let port = held.local_addr().unwrap().port();
            let dying = std::thread::spawn(move || {
                std::thread::park_timeout(PAUSE * 2);
                drop(held);
            });
            let named = named.then_some(port);
            assert_eq!(named_or_next("--gateway-port", named, port, &none).unwrap(), port);
            dying.join().unwrap();
        }
    }

    #[test]
    fn a_port_that_another_cluster_has_chosen_but_not_bound_is_taken() {
        let port =
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        let _other = MachineLock::try_acquire(&lock_name(port)).unwrap().unwrap();

        let chosen = named_or_next("--jaeger-port", None, port, &BTreeSet::new()).unwrap();
        assert_ne!(chosen, port);
        assert!(MachineLock::try_acquire(&lock_name(chosen)).unwrap().is_none());
    }

    #[test]
    fn kept_ports_differ_also_from_those_that_are_taken() {
        let taken = KEPT.filter(|port| port % 2 != 0).collect();
        let ports = pick_kept(&Runtime::real(), 5, &taken).unwrap();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), 5);
        assert!(ports.iter().all(|port| KEPT.contains(port) && !taken.contains(port)));
    }
}
