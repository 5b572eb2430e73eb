//! Transactions begin at the rate that the director allows.

use super::*;

fn limited(per_second: u64) -> Play {
    let mut play = Play::new(open());
    let rate =
        Rate { epoch: EPOCH, director: DIRECTOR, per_second: Some(per_second), no_room: None };
    let (begun, commands) = play.proxy.set_rate(&rate).unwrap();
    assert_eq!((begun, commands.len()), (0, 0));
    play
}

impl Play {
    fn at(&mut self, ms: u64) {
        self.proxy.set_time(Duration::from_millis(ms));
        let commands = self.proxy.tick();
        self.take(commands);
    }
}

fn begins(key: &str) -> Transaction {
    Transaction { begins: true, ..set(key) }
}

#[test]
fn transactions_begin_at_the_rate_and_started_ones_continue() {
    let mut play = limited(10);
    play.commit(1, begins("a"));
    assert!(play.commands.is_empty(), "nothing may begin yet");
    assert_eq!(play.proxy.next_tick(), Some(Duration::from_millis(100)));
    // What has a read version, and the system's, do not wait.
    play.commit(2, set("b"));
    assert_eq!(tickets(&play.call()), [2]);
    play.at(100);
    play.commit(3, begins("c"));
    assert_eq!(play.proxy.status().begun, 1);
    assert_eq!(play.proxy.status().per_second, Some(10));
    let rate = Rate { epoch: EPOCH, director: DIRECTOR, per_second: None, no_room: None };
    let (begun, commands) = play.proxy.set_rate(&rate).unwrap();
    play.take(commands);
    assert_eq!((begun, play.proxy.status().begun, play.proxy.next_tick()), (1, 2, None));
    assert!(play.proxy.set_rate(&Rate { director: Incarnation(6), ..rate }).is_err());
}

#[test]
fn a_round_grants_what_the_rate_lets_begin_and_both_kinds_have_turns() {
    let mut play = limited(100);
    let commands = play.proxy.read_version(Ticket(1), EPOCH, 50);
    play.take(commands);
    assert!(play.commands.is_empty());
    play.at(30);
    let Command::AskReadVersion { round, .. } = play.call() else { panic!() };
    let commands = play.proxy.read(round, Some(FIRST));
    play.take(commands);
    assert_eq!(play.reads[&Ticket(1)], Ok((FIRST, 3)), "three of fifty");
    // One at a time, commits and reads take turns.
    for ticket in 10..14 {
        play.commit(ticket, begins("k"));
    }
    let (mut reads, mut now) = (0, 30);
    for ticket in 20..26 {
        let commands = play.proxy.read_version(Ticket(ticket), EPOCH, 1);
        play.take(commands);
        now += 10;
        play.at(now);
        let rounds: Vec<Work> = play
            .commands
            .iter()
            .filter_map(|command| match command {
                Command::AskReadVersion { round, .. } => Some(*round),
                _ => None,
            })
            .collect();
        play.commands.retain(|command| !matches!(command, Command::AskReadVersion { .. }));
        for round in rounds {
            reads += 1;
            let commands = play.proxy.read(round, Some(FIRST));
            play.take(commands);
        }
    }
    assert_eq!((reads, play.proxy.status().begun), (3, 3 + 6));
}

#[test]
fn a_request_that_would_wait_too_long_is_told_to_retry() {
    let mut play = limited(1);
    play.commit(1, begins("a"));
    play.commit(2, begins("b"));
    play.read_version(3);
    play.at(999);
    assert!(play.answers.is_empty() && play.reads.is_empty());
    play.at(1_000);
    assert_eq!(play.proxy.status().begun, 1);
    assert_eq!(code(&play, 2), ErrorCode::Overloaded);
    assert_eq!(play.reads[&Ticket(3)], Err(Refusal::Throttled { per_second: 1 }));
    play.serve_all();
    assert_eq!(play.answers[&Ticket(1)], Ok(Committed { version: FIRST, index: 0 }));
    // A new epoch begins without a limit.
    let commands = play.proxy.assign(assignment(Epoch(8))).unwrap();
    play.take(commands);
    assert_eq!(play.proxy.status().per_second, None);
}

#[test]
fn without_room_deletions_and_the_system_are_all_that_is_committed() {
    let mut play = Play::new(open());
    let why = "the disk of storage-1@node-1 is full".to_owned();
    let rate = Rate { epoch: EPOCH, director: DIRECTOR, per_second: None, no_room: Some(why) };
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
