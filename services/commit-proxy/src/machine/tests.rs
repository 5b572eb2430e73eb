use std::collections::{BTreeMap, VecDeque};

use plinth_api::ErrorCode;
use plinth_api::commit_proxy::Committed;
use plinth_api::log::Entry;
use plinth_api::resolver::Resolution;
use plinth_system_config::ShardMap;
use plinth_types::{Key, KeyRange, Mutation, Tag, VERSION_GAP, Value};

use super::*;
use crate::samples::{DIRECTOR, EPOCH, FIRST, RV, assignment};

mod rate;

/// Nothing waits for time to pass.
fn limits() -> Limits {
    Limits {
        batch_transactions: 2,
        batch_bytes: 100,
        batch_wait: Duration::ZERO,
        linger: Duration::ZERO,
        batches: 2,
        under_way_bytes: 150,
        waiting_transactions: 4,
        waiting_bytes: 1_000,
        waiting_reads: 2,
        rate_wait: Duration::from_secs(1),
        news_wait: Duration::ZERO,
    }
}

fn closed() -> CommitProxy {
    assigned(assignment(EPOCH), limits())
}

fn assigned(assignment: Assignment, limits: Limits) -> CommitProxy {
    let mut proxy = CommitProxy::new(limits, Incarnation(77));
    assert!(proxy.assign(assignment).unwrap().is_empty());
    proxy
}

fn open() -> CommitProxy {
    let mut proxy = closed();
    proxy.open(&Opening { epoch: EPOCH, director: DIRECTOR }).unwrap();
    proxy
}

fn set(key: &str) -> Transaction {
    let key = Key::from(key);
    Transaction {
        read_version: None,
        reads: vec![],
        writes: vec![KeyRange::single(&key)],
        bytes: key.0.len(),
        mutations: vec![Mutation::Set { key, value: Value::default() }],
        stamps: vec![],
        system: false,
        begins: false,
        has_attempt: false,
        members: 1,
        is_divisible: false,
    }
}

fn system() -> Transaction {
    Transaction { system: true, ..set("\u{7f}") }
}

/// A proxy with the rest of the pipeline played by the test.
struct Play {
    proxy: CommitProxy,
    commands: VecDeque<Command>,
    next: Version,
    answers: BTreeMap<Ticket, Result<Committed, Refusal>>,
    reads: BTreeMap<Ticket, Result<Version, Refusal>>,
    exits: Vec<String>,
}

impl Play {
    fn new(proxy: CommitProxy) -> Play {
        Play {
            proxy,
            commands: VecDeque::new(),
            next: FIRST,
            answers: BTreeMap::new(),
            reads: BTreeMap::new(),
            exits: vec![],
        }
    }

    fn take(&mut self, commands: Vec<Command>) {
        for command in commands {
            match command {
                Command::AnswerCommit { ticket, result } => {
                    assert!(self.answers.insert(ticket, result).is_none(), "answered once");
                }
                Command::AnswerRead { ticket, result } => {
                    let result = result.map(|latest| latest.version);
                    assert!(self.reads.insert(ticket, result).is_none(), "answered once");
                }
                Command::Exit { reason, suspect } => {
                    assert!(reason.contains(&suspect.to_string()), "{reason}");
                    self.exits.push(reason);
                }
                call => self.commands.push_back(call),
            }
        }
    }

    fn commit(&mut self, ticket: u64, transaction: Transaction) {
        let commands = self.proxy.commit(Ticket(ticket), EPOCH, transaction);
        self.take(commands);
    }

    fn read_version(&mut self, ticket: u64) {
        let commands = self.proxy.read_version(Ticket(ticket), EPOCH, 1);
        self.take(commands);
    }

    /// The next call; it stays unanswered.
    fn call(&mut self) -> Command {
        self.commands.pop_front().expect("a call")
    }

    /// Answers a call as healthy peers do, every verdict being commit. Entries pushed come out.
    fn serve(&mut self, call: Command) -> Option<Vec<Entry>> {
        let mut pushed = None;
        let commands = match call {
            Command::Begin { request: None, .. } => vec![],
            Command::Begin { batch, request: Some(request), .. } => {
                let prev = if request.request == 1 { RV } else { self.next.minus(10) };
                let version = self.next;
                self.next = self.next.plus(10);
                self.proxy.versioned(
                    batch,
                    CommitVersion { prev, version, reserved: version.plus(request.reserve) },
                )
            }
            Command::Resolve { batch, requests, .. } => {
                let commit =
                    |request: &Resolution| vec![Verdict::Commit; request.transactions.len()];
                let verdicts: Vec<_> = requests.iter().map(commit).collect();
                self.proxy.resolved(batch, &verdicts)
            }
            Command::Push { batch, entries, .. } => {
                pushed = Some(entries);
                self.proxy.logged(batch)
            }
            Command::Report { batch, .. } => self.proxy.reported(batch),
            other => panic!("not expected: {other:?}"),
        };
        self.take(commands);
        pushed
    }

    /// Serves the next call and those that follow from it, up to a kind that `stop` names.
    fn serve_until(&mut self, stop: impl Fn(&Command) -> bool) -> Command {
        loop {
            let call = self.call();
            if stop(&call) {
                return call;
            }
            self.serve(call);
        }
    }

    fn serve_all(&mut self) -> Vec<Entry> {
        let mut first_log = vec![];
        while let Some(call) = self.commands.pop_front() {
            first_log.extend(self.serve(call).and_then(|entries| entries.into_iter().next()));
        }
        first_log
    }
}

fn is_push(command: &Command) -> bool {
    matches!(command, Command::Push { .. })
}

fn tickets(command: &Command) -> Vec<u64> {
    match command {
        Command::Begin { tickets, .. } | Command::AskReadVersion { tickets, .. } => {
            tickets.iter().map(|ticket| ticket.0).collect()
        }
        other => panic!("not expected: {other:?}"),
    }
}

fn fail(play: &mut Play, work: Work, peer: &str) {
    let failure = PeerFailure {
        peer: peer.parse().unwrap(),
        detail: "silent".to_owned(),
        is_superseded: false,
    };
    let commands = play.proxy.failed(work, failure);
    play.take(commands);
}

fn code(play: &Play, ticket: u64) -> ErrorCode {
    play.answers[&Ticket(ticket)].as_ref().unwrap_err().code()
}

#[test]
fn a_lone_commit_goes_through_and_one_empty_batch_follows() {
    let mut play = Play::new(open());
    play.commit(1, set("k"));
    let entries = play.serve_all();
    assert_eq!(play.answers[&Ticket(1)], Ok(Committed { version: FIRST, index: 0 }));
    let [first, empty] = <[Entry; 2]>::try_from(entries).unwrap();
    assert_eq!((first.prev, first.version, first.known_committed), (RV, FIRST, RV));
    assert_eq!(first.messages.len(), 1);
    assert_eq!((empty.prev, empty.known_committed), (FIRST, FIRST));
    assert!(empty.messages.is_empty());
    assert_eq!(play.proxy.status().transactions, 1);
}

/// The news that a commit is committed rides on the next one, if that comes soon.
#[test]
fn an_empty_batch_waits_for_another_commit() {
    let wait = Duration::from_millis(3);
    let limits = Limits { news_wait: wait, ..limits() };
    let mut play = Play::new(assigned(assignment(EPOCH), limits));
    play.proxy.open(&Opening { epoch: EPOCH, director: DIRECTOR }).unwrap();
    play.commit(1, set("a"));
    play.serve_all();
    assert_eq!(play.proxy.next_tick(), Some(wait));
    play.commit(2, set("b"));
    assert_eq!(play.proxy.next_tick(), None);
    let entries = play.serve_all();
    assert_eq!((entries.len(), entries[0].known_committed), (1, FIRST));
    play.proxy.set_time(wait);
    let commands = play.proxy.tick();
    play.take(commands);
    let entries = play.serve_all();
    assert_eq!((entries.len(), entries[0].known_committed), (1, FIRST.plus(10)));
    assert!(entries[0].messages.is_empty());
    assert_eq!(play.proxy.next_tick(), None);
    play.commit(3, system());
    assert_eq!(play.serve_all().len(), 2, "the system transaction's news does not wait");
}

/// An epoch's only proxy knows by itself what is committed, and reports it once in a while.
#[test]
fn the_only_proxy_answers_without_the_sequencer() {
    let alone = Assignment { is_only_proxy: true, ..assignment(EPOCH) };
    let limits = Limits { news_wait: Duration::from_millis(3), ..limits() };
    let mut play = Play::new(assigned(alone, limits));
    play.proxy.open(&Opening { epoch: EPOCH, director: DIRECTOR }).unwrap();
    play.commit(1, set("a"));
    let Command::Push { batch, .. } = play.serve_until(is_push) else { panic!() };
    play.read_version(8);
    let Command::AskReadVersion { round, .. } = play.call() else { panic!() };
    // The first version of an epoch is far above the last one that was reported.
    let commands = play.proxy.logged(batch);
    play.take(commands);
    let report = play.call();
    assert!(matches!(report, Command::Report { .. }) && play.answers.is_empty());
    play.serve(report);
    play.proxy.set_time(Duration::from_micros(10));
    play.commit(2, set("b"));
    assert!(matches!(play.call(), Command::Begin { request: None, .. }), "it has versions left");
    let push = play.serve_until(is_push);
    play.serve(push);
    assert_eq!(play.answers[&Ticket(2)], Ok(Committed { version: FIRST.plus(10), index: 0 }));
    assert!(play.commands.is_empty(), "nothing is reported");
    let commands = play.proxy.read(round, None);
    play.take(commands);
    assert_eq!(play.reads[&Ticket(8)], Ok(FIRST.plus(10)));
}

#[test]
fn a_commit_does_not_wait_for_an_empty_batch() {
    let mut play = Play::new(open());
    play.commit(1, set("k"));
    while play.answers.is_empty() {
        let call = play.call();
        play.serve(call);
    }
    let empty = play.call();
    assert_eq!(tickets(&empty), [] as [u64; 0]);
    play.commit(2, set("k"));
    let content = play.call();
    assert_eq!(tickets(&content), [2]);
}

#[test]
fn no_batch_begins_while_as_much_is_under_way_as_logs_can_sync() {
    let mut play = Play::new(open());
    play.commit(1, set(&"k".repeat(150)));
    play.commit(2, set("a"));
    let pushing = play.serve_until(is_push);
    assert!(play.commands.is_empty(), "the second waits for the first, which is large");
    play.serve(pushing);
    play.serve_all();
    assert!(play.answers.values().all(Result::is_ok) && play.answers.len() == 2);
}

#[test]
fn while_a_batch_finds_its_place_the_next_collects() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let first = play.call();
    for ticket in 2..=4 {
        play.commit(ticket, set("b"));
    }
    assert!(play.commands.is_empty());
    play.serve(first);
    let pushing = play.serve_until(is_push);
    // The first is with the logs: the second, full with two, goes on; the third waits its turn.
    let second = play.call();
    assert_eq!(tickets(&second), [2, 3]);
    assert!(play.commands.is_empty());
    play.serve(second);
    let second_pushing = play.serve_until(is_push);
    assert!(play.commands.is_empty(), "no more than two batches are under way");
    play.serve(second_pushing);
    assert!(play.answers.is_empty(), "nothing is answered before the sequencer knows");
    play.serve(pushing);
    play.serve_all();
    assert_eq!(play.answers.len(), 4);
    assert_eq!(play.answers[&Ticket(3)], Ok(Committed { version: FIRST.plus(11), index: 0 }));
}

#[test]
fn the_next_batch_collects_until_the_one_under_way_ends_or_takes_too_long() {
    let wait = Duration::from_millis(50);
    let limits = Limits { batch_wait: wait, ..limits() };
    let mut play = Play::new(assigned(assignment(EPOCH), limits));
    play.proxy.open(&Opening { epoch: EPOCH, director: DIRECTOR }).unwrap();
    play.commit(1, set("a"));
    let pushing = play.serve_until(is_push);
    play.commit(2, set("b"));
    assert!(play.commands.is_empty(), "it waits for others");
    assert_eq!(play.proxy.next_tick(), Some(wait));
    let mut late = Play::new(play.proxy.clone());
    late.proxy.set_time(wait);
    let commands = late.proxy.tick();
    late.take(commands);
    assert_eq!(tickets(&late.call()), [2], "the batch under way takes too long");
    play.commit(3, set("c"));
    assert_eq!(tickets(&play.call()), [2, 3], "the batch is full");
    play.serve(pushing);
    assert!(play.commands.iter().all(|call| !matches!(call, Command::Begin { .. })));
}

/// Returns an epoch's only proxy, at the moment at which a first batch ends after `took`. The transactions from 1 to `others`
/// have arrived meanwhile.
fn after_first_batch(took: Duration, others: u64) -> Play {
    let alone = Assignment { is_only_proxy: true, ..assignment(EPOCH) };
    let mut play = Play::new(assigned(alone, Limits::default()));
    play.proxy.open(&Opening { epoch: EPOCH, director: DIRECTOR }).unwrap();
    (0..=others).for_each(|ticket| play.commit(ticket, set("a")));

    play.proxy.set_time(took);
    play.serve_all();
    play
}

#[test]
fn a_lone_client_never_lingers() {
    let mut play = after_first_batch(Duration::from_millis(5), 0);
    play.commit(100, set("a"));
    assert_eq!(tickets(&play.call()), [100]);
}

#[test]
fn overlapping_writers_share_a_batch_that_waits_for_nobody_else() {
    let mut play = after_first_batch(Duration::from_millis(5), 2);
    assert_eq!(play.answers.len(), 1, "the others wait for the first client");
    play.commit(3, set("a"));
    let second = play.call();
    assert_eq!(tickets(&second), [1, 2, 3]);

    play.serve(second);
    play.proxy.set_time(Duration::from_millis(10));
    play.serve_all();
    (4..6).for_each(|ticket| play.commit(ticket, set("a")));
    assert!(play.commands.is_empty(), "one client has not returned");
    play.commit(6, set("a"));
    assert_eq!(tickets(&play.call()), [4, 5, 6]);
}

#[test]
fn a_batch_lingers_briefly_and_in_proportion_to_the_last_one() {
    for (took, lingers) in [(5_000, 2_000), (300, 600)] {
        let mut play = after_first_batch(Duration::from_micros(took), 1);
        let end = Duration::from_micros(took + lingers);
        assert_eq!(play.proxy.next_tick(), Some(end));
        assert_eq!(play.proxy.notice().unwrap().version, FIRST, "the notice does not linger");

        play.proxy.set_time(end);
        let commands = play.proxy.tick();
        play.take(commands);
        assert_eq!(tickets(&play.call()), [1]);
    }
}

#[test]
fn an_event_just_before_a_late_timer_does_not_prolong_the_linger() {
    let mut play = after_first_batch(Duration::from_micros(300), 1);
    let end = play.proxy.next_tick().unwrap();

    // The slowest log's response to the first batch sets the time, and nothing else.
    play.proxy.set_time(end + Duration::from_micros(50));
    assert_eq!(play.proxy.next_tick(), Some(end));

    let commands = play.proxy.tick();
    play.take(commands);
    assert_eq!(tickets(&play.call()), [1]);
    assert_eq!(play.proxy.next_tick(), None);
}

#[test]
fn a_notice_follows_the_report_and_leaves_out_the_empty_batch() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let report = play.serve_until(|command| matches!(command, Command::Report { .. }));
    assert_eq!(play.proxy.notice().unwrap().version, RV, "the sequencer does not know yet");

    play.serve(report);
    assert_eq!(play.serve_all().len(), 1, "an empty batch follows");
    assert_eq!(play.proxy.notice().unwrap().version, FIRST);
}

#[test]
fn only_a_small_batch_takes_the_place_of_a_notice() {
    for (bytes, notified) in [(1, None), (1 << 20, Some(FIRST))] {
        let mut play = Play::new(assigned(assignment(EPOCH), Limits::default()));
        play.proxy.open(&Opening { epoch: EPOCH, director: DIRECTOR }).unwrap();
        play.commit(1, set("a"));
        let report = play.serve_until(|command| matches!(command, Command::Report { .. }));
        play.serve(report);

        play.commit(2, Transaction { bytes, ..set("b") });
        assert_eq!(play.proxy.notice().map(|notice| notice.version), notified);
        assert_eq!(play.serve_all()[0].known_committed, FIRST);
    }
}

#[test]
fn a_caller_can_hasten_only_an_empty_batch_that_is_due() {
    let mut play = after_first_batch(Duration::ZERO, 0);
    for empty_batches in [1, 0] {
        play.proxy.hasten_announcement(EPOCH).unwrap();
        let commands = play.proxy.tick();
        play.take(commands);
        assert_eq!(play.serve_all().len(), empty_batches);
    }

    play.commit(1, set("a"));
    assert_eq!(play.serve_all().len(), 1, "the next empty batch waits again");
    assert!(play.proxy.hasten_announcement(EPOCH.next()).is_err());
}

#[test]
fn batches_are_bounded_by_bytes_and_a_large_transaction_goes_alone() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    play.commit(2, set(&"b".repeat(90)));
    play.commit(3, set(&"c".repeat(300)));
    play.serve_until(is_push);
    assert_eq!(tickets(&play.call()), [2]);
}

#[test]
fn only_the_least_verdict_counts_and_losers_are_not_pushed() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let first = play.call();
    play.commit(2, set("b"));
    play.commit(3, set("x"));
    play.serve(first);
    play.serve_until(is_push);
    let second = play.serve_until(|command| matches!(command, Command::Resolve { .. }));
    let Command::Resolve { batch, requests, .. } = second else { panic!() };
    assert_eq!(requests[0].transactions[0].writes, [KeyRange::single(&"b".into())]);
    assert_eq!(requests[1].transactions[0].writes, []);
    let verdicts =
        [vec![Verdict::Commit, Verdict::Conflict], vec![Verdict::TooOld, Verdict::Commit]];
    let commands = play.proxy.resolved(batch, &verdicts);
    play.take(commands);
    let pushing = play.serve_until(is_push);
    let Command::Push { entries, .. } = &pushing else { panic!() };
    assert!(entries.iter().all(|entry| entry.messages.is_empty()));
    play.serve(pushing);
    play.serve_all();
    assert_eq!(play.answers[&Ticket(2)], Err(Refusal::TooOld));
    assert_eq!(play.answers[&Ticket(3)], Err(Refusal::Conflict));
}

#[test]
fn a_closed_proxy_passes_the_system_transaction_alone() {
    let mut play = Play::new(closed());
    play.commit(1, set("a"));
    assert_eq!(code(&play, 1), ErrorCode::NotReady);
    play.read_version(9);
    assert_eq!(play.reads[&Ticket(9)], Err(Refusal::Closed(EPOCH)));
    play.commit(2, system());
    play.serve_all();
    assert_eq!(play.answers[&Ticket(2)], Ok(Committed { version: FIRST, index: 0 }));
    let other = Opening { epoch: EPOCH, director: Incarnation(6) };
    assert!(play.proxy.open(&other).is_err());
    play.proxy.open(&Opening { epoch: EPOCH, director: DIRECTOR }).unwrap();
    play.commit(3, set("a"));
    let first = play.call();
    play.commit(4, system());
    play.commit(5, set("b"));
    play.serve(first);
    play.serve_until(is_push);
    assert_eq!(tickets(&play.call()), [4]);
}

#[test]
fn what_waits_is_bounded_and_says_so() {
    let mut play = Play::new(open());
    for ticket in 1..=6 {
        play.commit(ticket, set("a"));
    }
    assert_eq!(play.answers.len(), 1);
    assert_eq!(code(&play, 6), ErrorCode::Overloaded);
    play.commit(7, system());
    assert_eq!(play.answers.len(), 1);
}

#[test]
fn the_last_word_says_what_is_known_of_each_commit() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let Command::Push { batch, .. } = play.serve_until(is_push) else { panic!() };
    play.commit(2, set("b"));
    play.commit(3, set("c"));
    play.read_version(8);
    fail(&mut play, batch, "log-1@b");
    assert_eq!(code(&play, 1), ErrorCode::CommitUnknownResult);
    assert_eq!(code(&play, 2), ErrorCode::PeerUnavailable);
    assert_eq!(code(&play, 3), ErrorCode::PeerUnavailable);
    assert!(play.reads[&Ticket(8)].is_err());
    assert_eq!(play.exits, ["epoch 7: log-1@b failed: silent"]);
    play.commit(4, set("d"));
    assert_eq!(code(&play, 4), ErrorCode::PeerUnavailable);
    assert!(play.proxy.logged(batch).is_empty(), "too late");
}

/// Logs tell storages, and these tell watches. A watcher then gets its next read version through the sequencer.
#[test]
fn logs_hear_of_a_commit_only_once_the_sequencer_knows_of_it() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let Command::Push { batch, .. } =
        play.serve_until(|command| matches!(command, Command::Push { .. }))
    else {
        panic!()
    };
    let report = play.proxy.logged(batch);
    play.commit(2, set("b"));
    let Command::Push { entries, .. } =
        play.serve_until(|command| matches!(command, Command::Push { .. }))
    else {
        panic!()
    };
    assert_eq!(entries[0].known_committed, RV);
    play.take(report);
}

#[test]
fn a_refusal_that_was_not_reported_says_nothing_when_the_epoch_ends() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let resolving = play.serve_until(|command| matches!(command, Command::Resolve { .. }));
    let Command::Resolve { batch, .. } = resolving else { panic!() };
    let commands = play.proxy.resolved(batch, &[vec![Verdict::Conflict], vec![Verdict::Commit]]);
    play.take(commands);
    fail(&mut play, batch, "log-1@a");
    assert_eq!(code(&play, 1), ErrorCode::CommitUnknownResult);
}

#[test]
fn nonsense_from_a_peer_ends_the_process() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let Command::Begin { batch, .. } = play.call() else { panic!() };
    let commands =
        play.proxy.versioned(batch, CommitVersion { prev: FIRST, version: FIRST, reserved: FIRST });
    play.take(commands);
    assert!(play.exits[0].contains("sequencer-1@a"), "{:?}", play.exits);
    assert_eq!(code(&play, 1), ErrorCode::PeerUnavailable);
}

#[test]
fn a_round_serves_only_requests_that_came_before_it() {
    let mut play = Play::new(open());
    play.read_version(1);
    let first = play.call();
    assert_eq!(tickets(&first), [1]);
    play.read_version(2);
    play.read_version(3);
    play.read_version(4);
    assert_eq!(play.reads[&Ticket(4)], Err(Refusal::Full { waiting: 2 }));
    assert!(play.commands.is_empty());
    let Command::AskReadVersion { round, .. } = first else { panic!() };
    let latest = Some(LatestCommit { version: FIRST, last_change: None });
    let commands = play.proxy.read(round, latest);
    play.take(commands);
    assert_eq!(play.reads[&Ticket(1)], Ok(FIRST));
    assert_eq!(tickets(&play.call()), [2, 3]);
    assert!(play.proxy.read(round, latest).is_empty(), "a round ends once");
}

#[test]
fn a_new_epoch_gives_up_what_was_under_way() {
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let pushing = play.serve_until(is_push);
    let Command::Push { batch, .. } = pushing else { panic!() };
    let next = Assignment {
        recovery_version: FIRST,
        first_version: FIRST.plus(VERSION_GAP),
        ..assignment(EPOCH.next())
    };
    let commands = play.proxy.assign(next.clone()).unwrap();
    play.take(commands);
    assert_eq!(code(&play, 1), ErrorCode::CommitUnknownResult);
    assert!(play.proxy.logged(batch).is_empty());
    fail(&mut play, batch, "log-1@a");
    assert!(play.exits.is_empty(), "an old epoch's failure is nobody's");
    assert!(!play.proxy.status().open);
    play.commit(2, set("a"));
    assert_eq!(code(&play, 2), ErrorCode::StaleEpoch);
    assert!(play.proxy.assign(next).unwrap().is_empty());
    assert!(play.proxy.assign(assignment(EPOCH)).is_err());
}

#[test]
fn an_assignment_must_be_possible() {
    let mut proxy = CommitProxy::new(Limits::default(), Incarnation(1));
    let base = assignment(EPOCH);
    for bad in [
        Assignment { first_version: RV, ..base.clone() },
        Assignment { logs: vec![], ..base.clone() },
        Assignment { records_last_change: false, ..base.clone() },
        Assignment { omits_lease_rows: false, ..base.clone() },
        Assignment { resolvers: vec![], ..base.clone() },
        Assignment { shards: ShardMap(vec![]), ..base.clone() },
        Assignment { shards: ShardMap(vec![(Key::default(), Tag(4))]), ..base.clone() },
    ] {
        assert!(matches!(proxy.assign(bad), Err(Refusal::Assignment { .. })));
        assert_eq!(proxy.status().epoch, Epoch::ZERO);
    }
    assert!(proxy.assign(base).is_ok());
}

#[test]
fn versionstamps_are_the_places_that_are_answered() {
    use plinth_api::commit_proxy::{StampPart, StampPlace};
    let stamped = |key: &str| {
        let place = StampPlace { mutation: 0, part: StampPart::Key, offset: 1 };
        Transaction { writes: vec![], stamps: vec![place], ..set(key) }
    };
    let mut play = Play::new(open());
    play.commit(1, set("a"));
    let first = play.call();
    play.commit(2, stamped("b0123456789"));
    play.commit(3, stamped("c0123456789"));
    play.serve(first);
    play.serve_until(is_push);
    let resolve = play.serve_until(|command| matches!(command, Command::Resolve { .. }));
    let Command::Resolve { requests, .. } = &resolve else { panic!() };
    let writes: Vec<KeyRange> =
        requests[0].transactions.iter().flat_map(|footprint| footprint.writes.clone()).collect();
    play.serve(resolve);
    let push = play.serve_until(is_push);
    let Command::Push { entries, .. } = &push else { panic!() };
    let pushed: Vec<Key> =
        entries[0].messages[0].mutations.iter().map(|mutation| mutation.range().from).collect();
    play.serve(push);
    play.serve_all();
    let expected = [(2, b"b"), (3, b"c")].map(|(ticket, prefix)| {
        let place = play.answers[&Ticket(ticket)].clone().unwrap().versionstamp();
        Key::from([&prefix[..], &place.to_bytes()].concat())
    });
    assert_eq!(pushed[..2], expected);
    assert_eq!(pushed[2..], [Key::from_static(plinth_types::LAST_CHANGE_KEY)]);
    assert_eq!(writes, expected.each_ref().map(KeyRange::single));
}
