//! A ledger of acknowledged writes holds through a kill at each step of the switch, in either store.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use etcd_client::GetOptions;
use futures::future::join_all;
use plinth_test_etcd::{Etcd, Plinth, etcdctl};
use plinth_test_launcher::cluster::reference;
use plinth_test_processes::eventually;
use tokio::time::{sleep, timeout};

use crate::Outcome;
use crate::cases::{Session, block_on};
use crate::following::state;

const PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Requested,
    /// Calls are held, and the request for etcd's alarm is on its way.
    BeforeFence,
    /// etcd has the alarm, and the cluster has not heard of that.
    AfterFence,
    Opened,
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Etcd,
    /// The gateway that runs the switch.
    Gateway,
}

/// A proxy before etcd, which stalls the connection that raises the alarm.
#[derive(Default)]
struct Trap {
    is_set: AtomicBool,
    has_sprung: AtomicBool,
}

impl Trap {
    /// Returns the proxy's URL. Its threads end with the test's process.
    fn start(self: &Arc<Trap>, etcd_url: &str, step: Step) -> anyhow::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("http://{}", listener.local_addr()?);
        let (trap, address) = (Arc::clone(self), etcd_url.replace("http://", ""));
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(&address) else { continue };
                let trap = Arc::clone(&trap);
                thread::spawn(move || trap.relay(&client, &server, step));
            }
        });
        Ok(url)
    }

    fn relay(&self, client: &TcpStream, server: &TcpStream, step: Step) {
        let is_stalled = AtomicBool::new(false);
        let wait = || {
            while is_stalled.load(SeqCst) && self.is_set.load(SeqCst) {
                thread::park_timeout(PAUSE);
            }
            is_stalled.store(false, SeqCst);
        };
        let copy = |mut from: &TcpStream, mut to: &TcpStream, is_request: bool| {
            let (mut buffer, _) = (vec![0; 1 << 16], to.set_nodelay(true));
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                let bytes = &buffer[..length];
                if is_request && raises_alarm(bytes) && self.is_set.load(SeqCst) {
                    is_stalled.store(true, SeqCst);
                    self.has_sprung.store(true, SeqCst);
                }
                if !is_request || step == Step::BeforeFence {
                    wait();
                }
                if to.write_all(bytes).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        };
        thread::scope(|scope| {
            scope.spawn(|| copy(server, client, false));
            copy(client, server, true);
        });
    }
}

/// Finds a whole gRPC message with the action ACTIVATE, a member's id, and the alarm CORRUPT.
fn raises_alarm(bytes: &[u8]) -> bool {
    (0..bytes.len()).any(|at| match &bytes[at..] {
        [0, 0, 0, 0, length, message @ ..] => {
            matches!(message.get(..usize::from(*length)), Some([0x08, 1, 0x10, .., 0x18, 2]))
        }
        _ => false,
    })
}

#[derive(Default)]
struct Ledger {
    acknowledged: AtomicUsize,
    is_closed: AtomicBool,
}

impl Ledger {
    /// Writes new keys through every gateway, and returns those that were acknowledged.
    fn write(&self, urls: &[String]) -> anyhow::Result<BTreeSet<String>> {
        let write = async |(index, url): (usize, &String)| {
            let (session, mut keys) = (Session::connect(url, "").await?, Vec::new());
            let mut number = 0;
            while !self.is_closed.load(SeqCst) {
                number += 1;
                let key = format!("ledger/{index}/{number}");
                if let Ok(Ok(_)) = timeout(1_000 * PAUSE, session.put(&key, "")).await {
                    keys.push(key);
                    self.acknowledged.fetch_add(1, SeqCst);
                }
                sleep(PAUSE).await;
            }
            anyhow::Ok(keys)
        };
        block_on(async {
            let mut all = BTreeSet::new();
            for keys in join_all(urls.iter().enumerate().map(write)).await {
                all.extend(keys?);
            }
            Ok(all)
        })
    }

    fn until_more(&self) -> Outcome {
        let wanted = self.acknowledged.load(SeqCst) + 20;
        eventually("writes", || {
            (self.acknowledged.load(SeqCst) >= wanted).then_some(()).context("too few")
        })
    }
}

/// One move, which is interrupted at one step.
struct Move<'a> {
    plinth: &'a Plinth,
    etcd: &'a mut Etcd,
    trap: &'a Trap,
    ledger: &'a Ledger,
    step: Step,
    victim: Victim,
}

impl Move<'_> {
    /// Begins a switch, and kills the victim once that has reached the step.
    fn interrupt(&mut self) -> Outcome {
        let (cli, cluster) = (&self.plinth.cli, &self.plinth.cluster);
        self.ledger.until_more()?;
        self.trap.has_sprung.store(false, SeqCst);
        self.trap.is_set.store(matches!(self.step, Step::BeforeFence | Step::AfterFence), SeqCst);

        let pid = eventually("a gateway follows", || {
            let holder = state(cli)?["gateway"].take();
            Ok(cluster.process(|row| holder == reference(row))?.os_pid)
        })?;

        // The writes whose reports a killed gateway has lost count as direct ones.
        let promote: &[&str] =
            if self.step == Step::Opened { &["promote"] } else { &["promote", "--no-wait"] };
        eventually("the request", || cli.with(&["--force"]).run(promote))?;
        while self.trap.is_set.load(SeqCst) && !self.trap.has_sprung.load(SeqCst) {
            ensure!(state(cli)?["state"] == "switching", "the switch has ended before the fence");
        }
        if self.step == Step::AfterFence {
            let direct = etcdctl(&self.etcd.url)?;
            eventually("the alarm", || direct.fails(&["del", "absent"], "corrupt cluster"))?;
        }

        match self.victim {
            Victim::Etcd => self.etcd.crash(),
            Victim::Gateway => cluster.kill(pid),
        }
    }

    fn run(&mut self) -> Outcome {
        let cli = self.plinth.cli.clone();
        if matches!(self.step, Step::BeforeFence | Step::AfterFence) {
            self.interrupt()?;
            eventually("the cancellation", || cli.run(&["promote", "--cancel"]))?;
            self.trap.is_set.store(false, SeqCst);
            self.ledger.until_more()?;
            ensure!(state(&cli)?["state"] != "switched");
        }

        self.interrupt()?;
        self.trap.is_set.store(false, SeqCst);
        eventually("the switch", || cli.run(&["promote", "--force"]))?;
        self.ledger.until_more()
    }
}

fn ledger_holds(step: Step, victim: Victim) -> Outcome {
    let (plinth, mut etcd) = (Plinth::start(&["up", "--nodes", "3"])?, Etcd::start(&[])?);
    let (trap, ledger) = (Arc::new(Trap::default()), Ledger::default());
    plinth.cli.run(&["follow", "--from-etcd", &trap.start(&etcd.url, step)?])?;

    let urls = &plinth.cluster.ready.etcd;
    let mut missing = thread::scope(|scope| {
        let writers = scope.spawn(|| ledger.write(urls));
        let (plinth, etcd, ledger) = (&plinth, &mut etcd, &ledger);
        let moved = Move { plinth, etcd, trap: &trap, ledger, step, victim }.run();
        ledger.is_closed.store(true, SeqCst);
        moved.and(writers.join().expect("no panic"))
    })?;

    let listed = eventually("the keys", || {
        block_on(async {
            let mut session = Session::connect(&plinth.url(), "").await?;
            Ok(session.client.get("ledger/", Some(GetOptions::new().with_prefix())).await?)
        })
    })?;
    for pair in listed.kvs() {
        ensure!(pair.version() == 1, "{} was written twice", pair.key_str()?);
        missing.remove(pair.key_str()?);
    }
    ensure!(missing.is_empty(), "acknowledged writes are lost: {missing:?}");
    Ok(())
}

fn ledger_holds_in_both(step: Step) -> Outcome {
    [Victim::Etcd, Victim::Gateway]
        .into_iter()
        .try_for_each(|victim| ledger_holds(step, victim).with_context(|| format!("{victim:?}")))
}

#[test]
fn a_kill_after_the_request_loses_nothing() -> Outcome {
    ledger_holds_in_both(Step::Requested)
}

#[test]
fn a_kill_before_the_fence_loses_nothing() -> Outcome {
    ledger_holds_in_both(Step::BeforeFence)
}

#[test]
fn a_kill_after_the_fence_loses_nothing() -> Outcome {
    ledger_holds_in_both(Step::AfterFence)
}

#[test]
fn a_kill_after_the_opening_loses_nothing() -> Outcome {
    ledger_holds_in_both(Step::Opened)
}
