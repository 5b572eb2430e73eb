use plinth_etcd::EventType;
use plinth_types::{Row, Value};
use proptest::prelude::*;

use super::*;
use crate::watch::faults::Faults;

fn change(version: u64, key: &str, previous: Option<&str>, value: Option<&str>) -> RowChange {
    let previous = previous.map(|value| Row::new(value.into(), Some(Version(1))));
    let row = value.map(|it| Row::replacing(previous.as_ref(), it.into(), Version(version), None));
    let (version, key) = (Version(version), key.into());
    RowChange { version, key, row, previous, is_previous_lost: false, to: None }
}

fn put(version: u64, key: &str) -> RowChange {
    change(version, key, None, Some("v"))
}

fn new_watch(options: Options, after: u64, revision: u64, latest: u64) -> NewWatch {
    let [after, revision, latest] = [after, revision, latest].map(Version);
    NewWatch { id: 0, options, after, latest, revision, created_at: revision }
}

fn create(machine: &mut Machine, id: i64, after: u64, options: Options) -> Option<i64> {
    machine.create(NewWatch { id, ..new_watch(options, after, 10, 10) })
}

/// Returns a machine with watches numbered from 0, whose `created` responses have been taken.
fn watching(options: &[Options]) -> Machine {
    let mut machine = Machine::default();
    options.iter().for_each(|options| _ = create(&mut machine, 0, 10, *options));
    machine.take_responses();
    machine
}

fn describe(event: &Event) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let kv = event.kv.as_ref().unwrap();
    let value = if event.kind() == EventType::Put { text(&kv.value) } else { "-".to_owned() };
    let previous = event.prev_kv.as_ref().map_or(String::new(), |it| text(&it.value) + ">");
    format!(" {}@{}={previous}{value}", text(&kv.key), kv.mod_revision)
}

fn sent(machine: &mut Machine) -> Vec<String> {
    let responses = machine.take_responses().into_iter().map(|response| {
        let mut text = format!("#{} r{}", response.watch_id, response.header.unwrap().revision);
        text.extend(response.created.then_some(" created"));
        text.extend(response.canceled.then_some(" canceled"));
        text.extend(
            Some(response.compact_revision).filter(|it| *it > 0).map(|it| format!(" <{it}")),
        );
        text.extend(response.events.iter().map(describe));
        text
    });
    responses.collect()
}

#[test]
fn ids_are_assigned_around_chosen_ones_and_duplicates_are_refused() {
    let mut machine = Machine::default();
    let ids = [1, 0, 0, 2, -1].map(|id| create(&mut machine, id, 10, Options::default()));
    assert_eq!(ids, [Some(1), Some(0), Some(2), None, None]);
    assert_eq!(sent(&mut machine).last().unwrap(), "#-1 r10 created canceled");
    machine.cancel(7, String::new());
    machine.cancel(1, String::new());
    machine.advance(1, &[put(11, "a")], Version(11));
    assert_eq!(sent(&mut machine), ["#1 r10 canceled"]);
}

#[test]
fn a_creation_has_no_previous_value() {
    let mut machine = watching(&[Options { prev_kv: true, ..Options::default() }]);
    let changes = [
        RowChange { previous: Some(Row::new("0".into(), None)), ..put(11, "again") },
        RowChange { is_previous_lost: true, ..put(11, "large") },
        change(11, "updated", Some("0"), Some("1")),
        change(12, "updated", Some("1"), None),
    ];
    machine.advance(0, &changes, Version(20));
    assert_eq!(sent(&mut machine), ["#0 r12 again@11=v large@11=v updated@11=0>1 updated@12=1>-"]);
}

#[test]
fn omitted_values_count_towards_the_size_of_a_message() {
    let whole = Options { prev_kv: true, ..Options::default() };
    let mut machine = watching(&[whole, Options { fragment: true, ..whole }]);
    let previous = Some(Row { omitted_bytes: 1_000_000, ..Row::new(Value::default(), None) });
    let changes = vec![RowChange { previous, ..change(11, "k", None, None) }; 2_001];

    machine.advance(0, &changes, Version(20));
    assert_eq!(sent(&mut machine), ["#0 r11 canceled <12"]);
    machine.advance(1, &changes, Version(20));
    assert_eq!(machine.take_responses().len(), changes.len());
}

#[test]
fn missing_information_cancels_only_the_watches_that_need_it() {
    let plain = Options::default();
    let options =
        [plain, Options { prev_kv: true, ..plain }, Options { omits_deletes: true, ..plain }];
    let mut machine = watching(&options);
    let changes = [
        put(11, "a"),
        put(12, "b"),
        RowChange { is_previous_lost: true, ..change(12, "a", None, None) },
        RowChange { to: Some("z".into()), ..change(14, "a", None, None) },
        put(15, "c"),
    ];
    (0..3).for_each(|id| machine.advance(id, &changes, Version(20)));
    let expected = [
        "#0 r12 a@11=v b@12=v a@12=-",
        "#0 r15 canceled <15",
        "#1 r11 a@11=v",
        "#1 r15 canceled <13",
        "#2 r15 a@11=v b@12=v c@15=v",
    ];
    assert_eq!(sent(&mut machine), expected);
}

#[test]
fn a_future_start_revision_suppresses_earlier_events_and_progress() {
    let mut machine = Machine::default();
    create(&mut machine, 0, 29, Options { progress_notify: true, ..Options::default() });
    machine.request_progress(Version(20));
    machine.advance(0, &[put(15, "a")], Version(20));
    machine.tick(0);
    machine.advance(0, &[put(29, "a"), put(30, "a")], Version(40));
    assert_eq!(sent(&mut machine), ["#0 r10 created", "#0 r30 a@30=v"]);
    machine.tick(0);
    assert_eq!(machine.backlog(), 0, "the interval had an event");
    machine.tick(0);
    assert_eq!(sent(&mut machine), ["#0 r30"]);
}

#[test]
fn progress_names_the_last_change_and_no_later_version() {
    let mut machine = Machine::default();
    let new = new_watch(Options { progress_notify: true, ..Options::default() }, 12, 10, 15);
    assert_eq!(new.position(), Version(15));
    machine.create(new);
    machine.request_progress(Version(10));
    assert_eq!(sent(&mut machine), ["#0 r10 created", "#-1 r10"]);

    // A key of no watch changes at version 20.
    machine.advance(0, &[], Version(30));
    machine.tick(0);
    machine.learn_revision(Version(20));
    machine.tick(0);
    assert_eq!(sent(&mut machine), ["#0 r10", "#0 r20"]);
}

#[test]
fn progress_on_an_idle_cluster_is_sent_at_once() {
    let mut machine = watching(&[Options::default()]);
    machine.request_progress(Version(10));
    assert_eq!(sent(&mut machine), ["#-1 r10"]);
}

#[test]
fn progress_waits_for_the_slowest_watch_and_never_lies_below_an_event() {
    let mut machine = watching(&[Options::default(); 2]);
    machine.request_progress(Version(20));
    machine.advance(0, &[put(25, "a")], Version(25));
    assert_eq!((sent(&mut machine).len(), machine.horizon()), (1, None));
    machine.advance(1, &[], Version(21));
    assert_eq!((machine.backlog(), machine.horizon()), (0, Some(Version(25))));
    machine.advance(1, &[put(23, "b")], Version(26));
    assert_eq!(sent(&mut machine), ["#1 r23 b@23=v", "#-1 r25"]);
    assert_eq!(machine.goal(), None);
}

#[test]
fn a_large_revision_is_fragmented_only_on_request() {
    let mut machine =
        watching(&[Options::default(), Options { fragment: true, ..Options::default() }]);
    let row = Row::new(Value::from(vec![0; 600_000]), Some(Version(11)));
    let changes = ["a", "b", "c"].map(|key| RowChange { row: Some(row.clone()), ..put(11, key) });
    (0..2).for_each(|id| machine.advance(id, &changes, Version(11)));
    let shapes = machine.take_responses().into_iter().map(|it| (it.events.len(), it.fragment));
    assert_eq!(shapes.collect::<Vec<_>>(), [(3, false), (2, true), (1, false)]);
}

#[test]
fn a_stream_is_cut_off_only_while_all_its_watches_are_lost() {
    let mut machine = watching(&[Options::default(); 2]);
    machine.set_lost(0, true);
    assert!(!machine.is_cut_off());
    machine.cancel(1, String::new());
    assert!(machine.is_cut_off());
    machine.cancel(0, String::new());
    assert!(!machine.is_cut_off());
}

#[derive(Clone, Debug)]
enum Step {
    Commit(Vec<u8>),
    Create { key: u8, start: i64 },
    Cancel(usize),
    Advance { watch: usize, by: u64 },
    Tick(usize),
    Progress,
    Release,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop::collection::vec(0..4_u8, 0..4).prop_map(Step::Commit),
        2 => (0..4_u8, -6..2_i64).prop_map(|(key, start)| Step::Create { key, start }),
        1 => (0..8_usize).prop_map(Step::Cancel),
        12 => (0..8_usize, 0..8_u64).prop_map(|(watch, by)| Step::Advance { watch, by }),
        2 => (0..8_usize).prop_map(Step::Tick),
        3 => Just(Step::Progress),
        1 => Just(Step::Release),
    ]
}

/// One watch, as the feed and the client see it.
struct Watcher {
    id: i64,
    /// Watches the keys from this one on.
    key: u8,
    position: u64,
    /// The client would resume after this revision.
    resume: u64,
}

#[derive(Default)]
struct World {
    machine: Machine,
    faults: Faults,
    /// The keys that each version wrote, from version 1 on.
    log: Vec<Vec<u8>>,
    watchers: Vec<Watcher>,
    progress: Option<u64>,
}

impl World {
    fn writes(&self, from: u8, after: u64, through: u64) -> Vec<(u64, u8)> {
        let versions = (1..).zip(&self.log).filter(|(it, _)| after < *it && *it <= through);
        let writes =
            versions.flat_map(|(version, keys)| keys.iter().map(move |key| (version, *key)));
        writes.filter(|(_, key)| *key >= from).collect()
    }

    fn run(&mut self, step: Step) -> Result<(), String> {
        let latest = self.log.len() as u64;
        let revision = self.writes(0, 0, latest).last().map_or(0, |(version, _)| *version);
        let pick = |index: usize| index.checked_rem(self.watchers.len());
        match step {
            Step::Commit(mut keys) => {
                // The feed has one change for each key, in key order.
                keys.sort_unstable();
                keys.dedup();
                self.log.push(keys);
            }
            Step::Create { key, start } => {
                let options = Options { progress_notify: true, ..Options::default() };
                let new = new_watch(options, latest.saturating_add_signed(start), revision, latest);
                let (id, resume) = (self.machine.create(new).unwrap(), new.announced().0);
                self.watchers.push(Watcher { id, key, position: new.position().0, resume });
            }
            Step::Cancel(index) => {
                if let Some(index) = pick(index) {
                    self.machine.cancel(self.watchers.remove(index).id, String::new());
                }
            }
            Step::Advance { watch, by } => {
                if let Some(index) = pick(watch) {
                    let Watcher { id, key, position, .. } = self.watchers[index];
                    let horizon = self.machine.horizon().map_or(latest, |it| it.0);
                    let through = (position + by).min(horizon).max(position);
                    let writes = self.writes(key, position, through).into_iter();
                    let changes: Vec<_> =
                        writes.map(|(at, key)| put(at, &key.to_string())).collect();
                    self.watchers[index].position = through;
                    self.machine.advance(id, &changes, Version(through));
                }
            }
            Step::Tick(index) => {
                self.machine.tick(pick(index).map_or(0, |it| self.watchers[it].id))
            }
            Step::Progress => {
                if !self.faults.sends_progress_ahead(&mut self.machine, Version(revision)) {
                    self.machine.request_progress(Version(revision));
                }
            }
            Step::Release => self.machine.release(),
        }
        let responses = self.faults.on_responses(self.machine.take_responses());
        responses.iter().try_for_each(|response| self.check(response))
    }

    /// A response must contain exactly the events between the client's previous and its new resume point.
    fn check(&mut self, response: &WatchResponse) -> Result<(), String> {
        if response.created || response.canceled {
            return Ok(());
        }
        let through = response.header.as_ref().unwrap().revision.unsigned_abs();
        let kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
        let mut received: Vec<_> =
            kvs.map(|kv| (kv.mod_revision.unsigned_abs(), kv.key[0] - b'0')).collect();
        received.sort_unstable();
        if self.writes(0, through.saturating_sub(1), u64::MAX).is_empty() && through > 0 {
            return Err(format!("{response:?} lies above the last change"));
        }
        if response.watch_id == NO_WATCH {
            self.progress = Some(through);
        }
        for index in 0..self.watchers.len() {
            let Watcher { id, key, resume, .. } = self.watchers[index];
            if [id, NO_WATCH].contains(&response.watch_id) {
                let mut expected = self.writes(key, resume, through);
                expected.sort_unstable();
                if through < resume || received != expected {
                    return Err(format!("after {resume}, {response:?} instead of {expected:?}"));
                }
                self.watchers[index].resume = through;
            }
        }
        Ok(())
    }
}

proptest! {
    #[test]
    fn a_client_that_resumes_after_any_response_misses_and_repeats_nothing(
        steps in prop::collection::vec(any_step(), 0..120),
    ) {
        let mut world = World::default();
        let ending = [Step::Commit(vec![3]), Step::Create { key: 0, start: -1 }, Step::Progress];
        for step in steps.into_iter().chain(ending) {
            prop_assert_eq!(world.run(step), Ok(()));
        }
        // The last request is answered although writes go on and the watches take turns.
        let requested = world.log.len() as u64;
        for turn in 0..6 * world.watchers.len() {
            prop_assert_eq!(world.run(Step::Commit(vec![3])), Ok(()));
            prop_assert_eq!(world.run(Step::Advance { watch: turn, by: 1_000 }), Ok(()));
        }
        prop_assert!(world.progress >= Some(requested));
    }
}

#[test]
fn the_checks_notice_both_deliberate_faults() {
    let create = Step::Create { key: 0, start: 0 };
    let advance = Step::Advance { watch: 0, by: 1 };
    let steps = [create, Step::Commit(vec![1, 2]), Step::Progress, advance];
    let passes = |progress_ahead, split_revision| {
        let faults = Faults { progress_ahead, split_revision };
        let mut world = World { faults, ..World::default() };
        steps.iter().all(|step| world.run(step.clone()).is_ok())
    };
    assert_eq!(
        [passes(false, false), passes(true, false), passes(false, true)],
        [true, false, false]
    );
}
