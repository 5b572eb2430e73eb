use plinth_api::storage::RowChange;
use proptest::prelude::*;

use super::super::buffers::Buffers;
use super::*;

fn change(version: u64, key: impl Into<plinth_types::Key>) -> RowChange {
    let (version, key) = (Version(version), key.into());
    RowChange { version, key, row: None, previous: None, is_previous_lost: false, to: None }
}

fn range(from: &str, to: &str) -> KeyRange {
    KeyRange::new(from.into(), to.into())
}

fn batch(changes: Vec<RowChange>, version: u64) -> Arc<Batch> {
    futures::executor::block_on(Buffers::new(1 << 20).store(changes, Version(version)))
}

fn add(watchers: &mut Watchers, range: KeyRange, at: u64) -> (u64, mpsc::Receiver<Delivery>) {
    let (queue, deliveries) = mpsc::channel(QUEUE);
    (watchers.add(range, Version(at), queue), deliveries)
}

#[test]
fn each_watcher_receives_the_new_changes_of_its_range_in_fragments() {
    let mut watchers = Watchers::default();
    let (early, mut early_queue) = add(&mut watchers, range("a", "c"), 5);
    let (_, mut late_queue) = add(&mut watchers, range("b", "d"), 15);
    let demand = |after, ranges, newest| Some(Demand { after: Version(after), ranges, newest });
    assert_eq!(watchers.demand(None), demand(5, vec![range("a", "d")], 2));
    let _newcomer = add(&mut watchers, range("x", "z"), 15);
    assert!(watchers.has_newcomer(2));
    watchers.publish(&batch(vec![change(10, "a"), change(10, "b"), change(20, "c")], 30), 2);
    let fragments = |queue: &mut mpsc::Receiver<Delivery>, range| {
        let mut delivery = queue.try_recv().unwrap();
        std::iter::from_fn(|| delivery.read(&range, 1))
            .map(|it| (it.changes, it.is_last))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        fragments(&mut early_queue, range("a", "c")),
        [(vec![change(10, "a")], false), (vec![change(10, "b")], true)]
    );
    assert_eq!(fragments(&mut late_queue, range("b", "d")), [(vec![change(20, "c")], true)]);
    assert_eq!(watchers.position(early), Some(Version(30)));
    watchers.remove(early);
    assert_eq!(watchers.demand(None), demand(15, vec![range("b", "d"), range("x", "z")], 3));
}

#[test]
fn a_current_watcher_of_requested_keys_needs_no_new_request() {
    let mut watchers = Watchers::default();
    let _first = add(&mut watchers, range("a", "z"), 5);
    watchers.demand(None);
    let (_, mut queue) = add(&mut watchers, range("b", "c"), 5);
    assert!(!watchers.has_newcomer(1));
    watchers.publish(&batch(vec![change(10, "b")], 10), 1);
    assert!(queue.try_recv().is_ok());
}

#[test]
fn a_removed_range_is_clipped_to_the_watched_one() {
    let removal = |from, to: &str| vec![RowChange { to: Some(to.into()), ..change(1, from) }];
    let mut watchers = Watchers::default();
    let (_, mut queue) = add(&mut watchers, range("m", "n"), 0);
    watchers.demand(None);
    watchers.publish(&batch(removal("a", "z"), 1), 1);
    let fragment = queue.try_recv().unwrap().read(&range("m", "n"), 1).unwrap();
    assert_eq!(fragment.changes, removal("m", "n"));
}

#[test]
fn a_watcher_that_does_not_keep_up_is_dropped() {
    let mut watchers = Watchers::default();
    let (_, slow) = add(&mut watchers, KeyRange::user_keys(), 0);
    for version in 1..=QUEUE as u64 + 1 {
        watchers.demand(None);
        watchers.publish(&batch(vec![change(version, "a")], version), 1);
    }
    assert_eq!((watchers.demand(None), slow.len()), (None, QUEUE));
}

#[test]
fn watchers_of_a_lost_shard_are_dropped_only_if_they_hold_up_others() {
    let (mut watchers, lost) = (Watchers::default(), [range("m", "z")]);
    let (stalled, _queue) = add(&mut watchers, range("k", "n"), 0);
    assert!(!watchers.remove_unless_all(lost.iter()));
    let _healthy = add(&mut watchers, range("a", "m"), 0);
    assert!(watchers.remove_unless_all(lost.iter()));
    assert_eq!(watchers.position(stalled), None);
    assert_eq!(watchers.demand(None).unwrap().ranges, [range("a", "m")]);
}

#[derive(Clone, Debug)]
enum Step {
    Commit(Vec<u8>),
    Subscribe { from: u8, length: u8, behind: u64 },
    Unsubscribe(usize),
    Request { refreshes: bool },
    Respond { versions: u64 },
    Refuse,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop::collection::vec(0..40_u8, 1..30).prop_map(Step::Commit),
        6 => (0..40_u8, 1..8_u8, 0..4_u64)
            .prop_map(|(from, length, behind)| Step::Subscribe { from, length, behind }),
        2 => (0..20_usize).prop_map(Step::Unsubscribe),
        4 => any::<bool>().prop_map(|refreshes| Step::Request { refreshes }),
        8 => (0..6_u64).prop_map(|versions| Step::Respond { versions }),
        1 => Just(Step::Refuse),
    ]
}

struct Reader {
    number: u64,
    range: KeyRange,
    start: Version,
    queue: mpsc::Receiver<Delivery>,
    seen: Vec<RowChange>,
}

impl Reader {
    fn check(&mut self, watchers: &Watchers, log: &[RowChange]) {
        while let Ok(mut delivery) = self.queue.try_recv() {
            while let Some(fragment) = delivery.read(&self.range, 1) {
                self.seen.extend(fragment.changes);
            }
        }
        let Some(at) = watchers.position(self.number) else { return };
        let is_due = |it: &&RowChange| {
            self.start < it.version && it.version <= at && self.range.contains(it.key.as_bytes())
        };
        assert_eq!(self.seen, log.iter().filter(is_due).cloned().collect::<Vec<_>>());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn a_watcher_has_exactly_the_changes_up_to_its_position(
        steps in prop::collection::vec(any_step(), 0..80),
    ) {
        let (mut watchers, mut readers) = (Watchers::default(), Vec::<Reader>::new());
        let (mut log, mut latest, mut request) = (Vec::new(), 0, None);
        for step in steps {
            match step {
                Step::Commit(keys) => {
                    latest += 1;
                    log.extend(keys.into_iter().map(|key| change(latest, vec![key])));
                }
                Step::Subscribe { from, length, behind } => {
                    let range = KeyRange::new(vec![from].into(), vec![from + length].into());
                    let start = Version(latest.saturating_sub(behind));
                    let (number, queue) = add(&mut watchers, range.clone(), start.0);
                    readers.push(Reader { number, range, start, queue, seen: Vec::new() });
                }
                Step::Unsubscribe(at) => watchers.remove(readers.get(at).map_or(0, |it| it.number)),
                Step::Request { refreshes } => {
                    if refreshes {
                        watchers.refresh_cover(None);
                    }
                    request = watchers.demand(None);
                }
                Step::Respond { versions } => {
                    if let Some(Demand { after, ranges, newest }) = request {
                        let through = latest.min(after.0 + versions);
                        let changes = log.iter().filter(|it| {
                            (after.0 + 1..=through).contains(&it.version.0)
                                && ranges.iter().any(|range| range.contains(it.key.as_bytes()))
                        });
                        watchers.publish(&batch(changes.cloned().collect(), through), newest);
                    }
                    request = watchers.demand(None);
                }
                Step::Refuse => {
                    if let Some(Demand { after, .. }) = request {
                        watchers.remove_up_to(after);
                        request = watchers.demand(None);
                        prop_assert!(request.as_ref().is_none_or(|next| next.after > after));
                    }
                }
            }
            readers.iter_mut().for_each(|reader| reader.check(&watchers, &log));
        }
    }
}

#[test]
fn a_fine_cover_leaves_out_an_unwatched_tenant_among_many() {
    let shards = ShardMap::initial();
    let tenant = |number: u32| KeyRange::of_prefix(&format!("/t{number:03}/").as_str().into());
    let mut watchers = Watchers::default();
    for number in (0..100).filter(|number| *number != 55) {
        add(&mut watchers, tenant(number), 5);
    }

    for is_fine in [true, false] {
        assert!(watchers.set_fine(is_fine) && !watchers.set_fine(is_fine));
        watchers.refresh_cover(Some(&shards));
        let ranges = watchers.demand(Some(&shards)).unwrap().ranges;
        assert_eq!(ranges.iter().any(|range| range.covers(&tenant(55))), !is_fine);
    }
}
