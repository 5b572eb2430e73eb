//! A delta reproduces the later configuration exactly, and does not grow with what is unchanged.

use plinth_system_config::{ConfigDelta, Feature, Recorded, User};
use plinth_types::Key;
use proptest::prelude::*;

use crate::sharding::{in_the_middle, reshaped};
use crate::{arbitrary, samples};

/// Returns the delta as its receiver sees it, and its size in bytes.
fn sent(base: &Recorded, next: &Recorded) -> (ConfigDelta, usize) {
    let json = serde_json::to_vec(&ConfigDelta::between(base, next)).unwrap();
    (serde_json::from_slice(&json).unwrap(), json.len())
}

fn numbered_on(recorded: &Recorded) -> Recorded {
    recorded.with_parameters(recorded.config.parameters.clone())
}

proptest! {
    #[test]
    fn delta_between_any_two_gives_the_second(base in arbitrary::recorded(), next in arbitrary::recorded()) {
        prop_assume!(base.stamp() != next.stamp());
        prop_assert_eq!(sent(&base, &next).0.apply(&base), Some(next));
    }
}

#[test]
fn delta_applies_only_to_its_base_and_may_be_repeated() {
    let base = samples::recorded(2, 5);
    let next = in_the_middle(numbered_on(&base));
    let (delta, _) = sent(&base, &next);
    assert_eq!(delta.clone().apply(&base).as_ref(), Some(&next));
    assert_eq!(delta.clone().apply(&next).as_ref(), Some(&next));
    assert_eq!(delta.clone().apply(&samples::recorded(2, 4)), None);
    assert_eq!(delta.apply(&numbered_on(&next)), None);
}

#[test]
fn change_of_one_team_among_500_long_shards_takes_a_few_kilobytes() {
    let mut base = samples::recorded(2, 5);
    let boundaries = (0..500).map(|number| Key::from(format!("{number:04}{:x<996}", "").as_str()));
    base.config.sharding.pinned = boundaries.collect();
    base.config.sharding.splits = base.config.sharding.pinned.clone();
    base.config.layout.storage_teams[1].joining.clear();
    let base = reshaped(base);
    assert!(serde_json::to_vec(&base).unwrap().len() > 1_500_000);

    let mut next = numbered_on(&base);
    next.config.layout.storage_teams[250].members.pop();
    next.config.sharding.pinned.pop_first();
    let (delta, bytes) = sent(&base, &next);
    assert!(bytes < 4_000, "{bytes} bytes");
    assert_eq!(delta.apply(&base), Some(next));
}

#[test]
fn only_changed_users_are_sent_once_every_node_understands_that() {
    let mut base = samples::recorded(2, 5);
    let name = |number: u32| format!("tenant-{number}").parse().unwrap();
    base.config.users = (0..1_000).map(|number| (name(number), User::default())).collect();

    let level = Feature::AccountDeltas.level();
    for (format_level, is_small) in [(level - 1, false), (level, true)] {
        base.config.format_level = format_level;
        let mut next = numbered_on(&base);
        next.config.users.remove(&name(7));
        next.config.users.insert(name(1_000), User::default());

        let (delta, bytes) = sent(&base, &next);
        assert_eq!(bytes < 8_000, is_small, "{bytes} bytes at level {format_level}");
        assert_eq!(delta.apply(&base), Some(next));
    }
}
