//! Commits are admitted as the storages progress.

use plinth_api::commit_proxy::{StorageProgress, StorageStage};

use super::*;

fn report(version: Version) -> Rate {
    let progress = Some(StorageProgress { applied: version, durable: version });
    Rate { epoch: EPOCH, director: DIRECTOR, no_room: None, progress, wait_ms: 0 }
}

/// Few bytes, but more mutations than a window holds.
fn import() -> Transaction {
    let one = set("k");
    Transaction { mutations: vec![one.mutations[0].clone(); 10_000], ..one }
}

/// A proxy whose window is filled by a commit at `FIRST`.
fn full() -> Play {
    let mut play = Play::new(open());
    play.report(RV);
    assert!(!play.proxy.rate_answer().needs_progress);
    play.commit(0, import());
    play.serve_all();
    assert!(play.answers[&Ticket(0)].is_ok() && play.proxy.rate_answer().needs_progress);
    play
}

impl Play {
    fn at(&mut self, ms: u64) {
        self.proxy.set_time(Duration::from_millis(ms));
        let commands = self.proxy.tick();
        self.take(commands);
        self.serve_all();
    }

    fn report(&mut self, version: Version) {
        let commands = self.proxy.set_rate(&report(version)).unwrap();
        self.take(commands);
        self.serve_all();
    }
}

#[test]
fn a_full_window_holds_commits_but_neither_reads_nor_the_system() {
    let mut play = full();
    play.commit(1, import());
    play.commit(2, system());
    play.serve_all();
    assert!(play.answers[&Ticket(2)].is_ok() && !play.answers.contains_key(&Ticket(1)));
    play.read_version(3);
    assert!(matches!(play.call(), Command::AskReadVersion { .. }));
    play.report(FIRST);
    assert!(play.answers[&Ticket(1)].is_ok());
    assert!(play.proxy.set_rate(&Rate { director: Incarnation(6), ..report(FIRST) }).is_err());
}

#[test]
fn small_commits_pass_an_import() {
    let mut play = full();
    play.commit(1, import());
    play.commit(2, import());
    play.commit(3, set("a"));
    play.report(FIRST);
    let answered = |ticket| play.answers.contains_key(&Ticket(ticket));
    assert_eq!([1, 2, 3].map(answered), [true, false, true]);
}

#[test]
fn without_progress_small_commits_trickle_and_large_ones_are_refused() {
    let mut play = full();
    play.commit(1, import());
    play.commit(2, set("a"));
    play.commit(3, set("b"));
    assert_eq!(play.proxy.next_tick(), Some(Duration::from_millis(100)));
    play.at(100);
    assert!(play.answers[&Ticket(2)].is_ok() && !play.answers.contains_key(&Ticket(3)));
    play.at(999);
    assert!(play.answers[&Ticket(3)].is_ok() && !play.answers.contains_key(&Ticket(1)));
    play.at(1_000);
    assert_eq!(code(&play, 1), ErrorCode::Overloaded);
    let throttling = play.proxy.rate_answer().throttling.unwrap();
    assert_eq!((throttling.stage, throttling.per_second), (StorageStage::Apply, 3));
    // A new epoch begins without a limit.
    let commands = play.proxy.assign(assignment(Epoch(8))).unwrap();
    play.take(commands);
    assert_eq!(play.proxy.status().per_second, None);
}

#[test]
fn without_room_deletions_and_the_system_are_all_that_is_committed() {
    let mut play = Play::new(open());
    let why = "the disk of storage-1@node-1 is full".to_owned();
    let rate = Rate { no_room: Some(why), ..report(RV) };
    play.proxy.set_rate(&rate).unwrap();
    let with = |mutations: Vec<Mutation>| Transaction { mutations, ..set("k") };
    let key = Key::from("k");
    let marker = Key::from([plinth_types::IDEMPOTENCY_KEYS, b"x"].concat());
    let mark = Mutation::Set { key: marker, value: Value::from("v") };
    let range = KeyRange::new("a".into(), "b".into());
    play.commit(1, with(vec![Mutation::ClearRange(range), mark.clone()]));
    play.commit(2, with(vec![Mutation::Clear { key: key.clone() }, mark]));
    play.commit(3, set("k"));
    play.commit(4, with(vec![Mutation::Clear { key }, set("k").mutations.remove(0)]));
    play.commit(5, Transaction { system: true, ..set("k") });
    play.serve_all();
    for (ticket, is_committed) in [(1, true), (2, true), (3, false), (4, false), (5, true)] {
        assert_eq!(play.answers[&Ticket(ticket)].is_ok(), is_committed, "{ticket}");
    }
    assert_eq!(code(&play, 3), ErrorCode::DiskFull);
    play.proxy.set_rate(&Rate { no_room: None, ..rate }).unwrap();
    play.commit(6, set("k"));
    play.serve_all();
    assert!(play.answers[&Ticket(6)].is_ok());
}
