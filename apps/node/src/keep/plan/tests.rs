use plinth_system_config::Parameters;

use super::*;

fn names(letters: &str) -> Vec<NodeId> {
    letters.chars().map(|letter| letter.to_string().parse().unwrap()).collect()
}

fn service(kind: &str, node: &NodeId) -> ServiceRef {
    format!("{kind}-1@{node}").parse().unwrap()
}

/// Builds a survey from words such as `nodes=abcd members=abc down=d`, in which each letter is a node.
fn survey(facts: &str) -> Survey {
    let of = |fact: &str| {
        let value = facts.split(' ').find_map(|word| word.strip_prefix(fact)?.strip_prefix('='));
        names(value.unwrap_or_default())
    };
    let coordinators = |fact| of(fact).iter().map(|node| service("coordinator", node)).collect();
    let node = |name: NodeId| {
        let is = |fact| of(fact).contains(&name);
        let address = (!is("starting")).then(|| format!("{name}:4400"));
        let node = SurveyedNode {
            state: if is("removed") { NodeState::Removed } else { NodeState::InUse },
            zone: if is("rack") { "rack" } else { name.as_str() }.parse().unwrap(),
            is_running: !is("down"),
            remaining: Vec::from_iter(is("data").then(|| service("storage", &name))),
            coordinator: (!is("bare")).then(|| (service("coordinator", &name), address)),
        };
        (name, node)
    };

    let config_team: Vec<NodeId> = of("members").into_iter().take(3).collect();
    let mut parameters =
        Parameters::of_new_cluster().founded_on(config_team.len().max(of("data").len()));
    parameters.automatic_config_team = u32::from(!facts.contains("fixed"));
    Survey {
        nodes: of("nodes").into_iter().map(node).collect(),
        members: coordinators("members"),
        next_members: coordinators("next"),
        parameters,
        config_team,
        is_ready: !facts.contains("recovering"),
        shortfall: facts.contains("short").then(|| "copies".to_owned()),
    }
}

/// Applies actions until another kind of step follows, and returns all steps.
fn steps(facts: &str, kept: &str, only_prepare: bool) -> String {
    let (mut survey, goal) = (survey(facts), Goal::new(names(kept), only_prepare).unwrap());
    let mut steps = Vec::new();
    while steps.len() < 20 {
        let step = goal.next_step(&survey);
        steps.push(step.to_string().replace("coordinator-1", ""));
        match step {
            Step::Act(Action::SetState(node, state)) => {
                survey.nodes.get_mut(&node).unwrap().state = state;
            }
            Step::Act(Action::AddMember(service, _)) => survey.members.push(service),
            Step::Act(Action::RemoveMember(service)) => {
                survey.members.retain(|member| *member != service);
                survey.next_members.clear();
            }
            Step::Done | Step::Wait(_) | Step::Refuse(_) | Step::Impossible(_) => break,
        }
    }
    steps.join(", ")
}

#[test]
fn steps_lead_to_the_kept_nodes() {
    for (facts, kept, expected) in [
        // Growing.
        ("nodes=a members=a", "a", "done"),
        ("nodes=ab members=a", "ab", "done"),
        (
            "nodes=ab members=a",
            "abc",
            "wait for c to join; if a node is already running, see its log",
        ),
        ("nodes=abc members=a short", "abc", "add @b, add @c, wait for copies"),
        ("nodes=abc members=a starting=c", "abc", "add @b, wait for @c to start"),
        ("nodes=abcde members=a rack=ab", "abcde", "add @c, add @d, done"),
        ("nodes=abcde members=abc removed=de", "abcde", "undrain d, undrain e, done"),
        ("nodes=abcde members=abcde", "abcde", "done"),
        // Shrinking and moving.
        ("nodes=ab members=a", "a", "drain b, remove b, done"),
        (
            "nodes=abcde members=abc data=d",
            "abc",
            "drain e, drain d, wait for storage-1 to leave d",
        ),
        ("nodes=abcd members=abc short", "abc", "drain d, wait for copies"),
        ("nodes=abcde members=abcde", "abcd", "drain e, remove @e, remove @d, remove e, done"),
        ("nodes=abcdef members=abcde", "abcdf", "drain e, add @f, remove @e, remove e, done"),
        (
            "nodes=abcde members=abc down=a",
            "cde",
            "drain a, drain b, add @d, remove @a, add @e, remove @b, remove a, remove b, done",
        ),
        ("nodes=abcd members=a", "bcd", "wait for three copies of the configuration"),
        // Restarts and interrupted runs.
        (
            "nodes=abcd members=abc down=b",
            "abc",
            "wait for b to join; if a node is already running, see its log",
        ),
        ("nodes=abcd members=abc recovering", "abc", "wait for the cluster to become ready"),
        ("nodes=abc members=a next=ab", "abc", "wait for the change of coordinators"),
        ("nodes=abcd members=abc next=abcd down=d", "abc", "drain d, remove @d, remove d, done"),
    ] {
        assert_eq!(steps(facts, kept, false), expected, "keep {kept} of {facts}");
    }
}

#[test]
fn preparing_waits_only_for_removals() {
    for (facts, kept, expected) in [
        ("nodes=a members=a", "abc", "done"),
        ("nodes=abc members=abc down=c recovering", "abc", "done"),
        ("nodes=abcd members=abc removed=d down=d", "abcde", "undrain d, done"),
        ("nodes=abcd members=abd", "abc", "drain d, add @c, remove @d, remove d, done"),
    ] {
        assert_eq!(steps(facts, kept, true), expected, "keep {kept} of {facts}");
    }
}

#[test]
fn unsafe_goals_are_refused_before_any_change() {
    for (facts, kept, expected) in [
        ("nodes=abcd members=abc", "abcx", "cannot remove d: the cluster does not know x"),
        ("nodes=abc members=abc", "a", "cannot remove b, c: the configuration cannot move"),
        ("nodes=ab members=a", "b", "cannot remove a: the configuration cannot move"),
        ("nodes=ab members=a data=ab", "a", "cannot remove b: replication is 3"),
        ("nodes=abcd members=a fixed", "bcd", "cannot remove a: config_team is fixed at 1"),
        ("nodes=abcd members=abc bare=d", "abd", "cannot place 3 coordinators: restart 1 of d"),
    ] {
        for only_prepare in [false, true] {
            let steps = steps(facts, kept, only_prepare);
            assert!(steps.starts_with(expected), "keep {kept} of {facts}: {steps}");
        }
    }
    assert!(Goal::new(names("abb"), false).is_err());
}

#[test]
fn a_refusal_is_final_unless_a_node_may_be_restarting() {
    let cluster = survey("nodes=abc members=abc");
    let step = |kept: &str| Goal::new(names(kept), true).unwrap().next_step(&cluster);
    assert!(matches!(step("a"), Step::Impossible(_)));
    assert!(matches!(step("abx"), Step::Refuse(_)));
}
