//! What outlives a process, seen with real ones: `kill -9` frees locks and loses nothing that was
//! acknowledged.

use std::io::{BufRead as _, BufReader, Lines};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use plinth_store::{Batch, Direction, Disk, Durability, StoreError};
use plinth_store_rocksdb::RocksDisk;

use crate::{files, fresh, open};

const DIRECTORY: &str = "STORE_TEST_DIRECTORY";

struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    /// Starts this executable's [`child`] on a directory.
    fn start(directory: &Path) -> Self {
        Running::start_by(Command::new(executable()), directory)
    }

    /// The same, with a tracer that notes in a file what is synced.
    fn start_traced(directory: &Path, syncs: &Path) -> Self {
        let mut command = Command::new("strace");
        // With -D the tracer is no parent: what is killed is the traced one, and the tracer follows.
        command.args(["-D", "-f", "-y", "-e", "trace=fsync,fdatasync", "-o"]).arg(syncs);
        command.arg(executable());
        Running::start_by(command, directory)
    }

    fn start_by(mut command: Command, directory: &Path) -> Self {
        command.args(["--exact", "processes::child", "--nocapture"]).env(DIRECTORY, directory);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("it starts");
        let lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        Running { child, lines }
    }

    /// The next number it acknowledged.
    fn acknowledged(&mut self) -> u32 {
        let mut numbers = self.lines.by_ref().map_while(Result::ok);
        numbers
            .find_map(|line| line.strip_prefix("acknowledged ")?.parse().ok())
            .expect("it goes on")
    }
}

fn executable() -> PathBuf {
    std::env::current_exe().expect("this executable")
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended by itself, which the test has then failed on.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Not a test by itself: the other process of the tests below, when its directory is set. It locks
/// the directory and then writes numbers until it is killed.
#[tokio::test]
async fn child() {
    let Ok(directory) = std::env::var(DIRECTORY) else {
        return;
    };
    let disk = RocksDisk::default();
    let directory = Path::new(&directory);
    let _lock = disk.lock(directory).expect("the lock is free");
    let store = open(&disk, &directory.join("store")).await;
    for number in 0..u32::MAX {
        let mut batch = Batch::new();
        batch.put("t", number.to_be_bytes().to_vec(), "");
        let durability =
            if number.is_multiple_of(3) { Durability::Synced } else { Durability::Buffered };
        store.write(batch, durability).await.expect("the write succeeds");
        println!("acknowledged {number}");
    }
}

#[tokio::test]
async fn a_killed_process_loses_nothing_acknowledged_and_frees_its_locks() {
    let (disk, directory, _guard) = fresh();
    let mut running = Running::start(&directory);
    while running.acknowledged() < 50 {}

    let locked = |result: Option<StoreError>, held: &Path| {
        assert_eq!(result, Some(StoreError::Locked { path: held.display().to_string() }));
    };
    locked(disk.lock(&directory).err(), &directory);
    let store = directory.join("store");
    locked(disk.open(&store, &["t"]).await.err(), &store);

    let last = running.acknowledged();
    drop(running);
    let _lock = disk.lock(&directory).expect("the lock is free again");
    let store = open(&*disk, &store).await;
    let rows = store.scan("t", b"", None, Direction::Forward, usize::MAX).expect("it is readable");
    assert!(rows.len() > last as usize, "{} of more than {last}", rows.len());
    for (number, (key, _)) in (0_u32..).zip(&rows) {
        assert_eq!(key[..], number.to_be_bytes(), "what is there is a first part, without a gap");
    }
}

/// `kill -9` can't show it: the system's memory outlives the process, and not the loss of power.
#[test]
fn what_a_killed_process_left_behind_is_synced_before_it_is_read() {
    let (_, directory, _guard) = fresh();
    let mut running = Running::start(&directory);
    while running.acknowledged() < 50 {}
    drop(running);
    let store = directory.join("store").canonicalize().expect("it is there");
    let left = files(&store, ".log");
    assert!(!left.is_empty(), "a write-ahead log is there");

    let syncs = directory.with_extension("syncs");
    let mut running = Running::start_traced(&directory, &syncs);
    running.acknowledged();
    let syncs = std::fs::read_to_string(&syncs).expect("the tracer has written it");
    for file in left {
        let synced = format!("<{}>) = 0", file.display());
        assert!(syncs.contains(&synced), "{} is not synced:\n{syncs}", file.display());
    }
}
