//! Explores every state that a primary, its standby and a restored cluster can reach under the rules, breadth first.
//!
//! A cluster looks at the bucket in one step and acts in a later one, so a slow bucket is a long time between the two. With a
//! bucket that is absent or read-only, the look fails or the action is lost. A stopped cluster takes no steps, until it resumes.
//! In any state, an operator may delete a cluster, restore one, request, cancel or force a promotion, or move the backup and back.

use std::collections::{BTreeMap, HashSet, VecDeque};

use super::{Action, Event, RULES, Rule, State, Verdict, look_up};

const FIRST: usize = 0;
const STANDBY: usize = 1;
const RESTORED: usize = 2;

/// The rules by which release 0.5.0 runs a primary below format level 27.
const EARLIER_RULES: &[Rule] = &[
    (&[State::Earlier], Event::Requested, Action::HandOver),
    (&[State::Earlier], Event::Replaced, Action::StepDown),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Role {
    Absent,
    Standby,
    Planned,
    Forced,
    Primary,
    HandingOver,
    Replaced,
    /// A restored cluster whose operator has said that the primary is gone.
    Restored,
    /// A restored cluster that stays outside the succession, and reports that.
    Rival,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    role: Role,
    /// The name of its latest promotion.
    name: u8,
    /// The action that it has decided on, and the length of the chain that it had read.
    next: Option<(Action, usize)>,
    reports_unfenced: bool,
}

impl Cluster {
    const fn new(role: Role, name: u8) -> Cluster {
        Cluster { role, name, next: None, reports_unfenced: false }
    }

    const fn accepts_writes(&self) -> bool {
        matches!(self.role, Role::Primary | Role::Restored | Role::Rival)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Claim {
    Planned,
    Forced,
    Reclaimed,
}

/// The objects of one tenure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Link {
    owner: usize,
    name: u8,
    claim: Claim,
    verdict: Option<Verdict>,
    is_handed_over: Option<bool>,
    is_fenced: bool,
    /// The finding in the configuration that its owner has handed over.
    reports_unfenced: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    clusters: [Cluster; 3],
    chain: Vec<Link>,
    /// The state of the first cluster whenever it is a primary.
    first_state: State,
    /// The operator's remaining acts.
    acts: u8,
    /// True while the operator has only requested and cancelled planned switches.
    is_calm: bool,
}

impl World {
    fn new(first_state: State, acts: u8) -> World {
        let clusters = [Role::Primary, Role::Standby, Role::Absent].map(|it| Cluster::new(it, 0));
        let mut world = World { clusters, chain: Vec::new(), first_state, acts, is_calm: true };
        world.append(FIRST, Claim::Planned);
        world
    }

    fn role(&self, id: usize) -> Role {
        self.clusters[id].role
    }

    fn last(&self) -> &Link {
        self.chain.last().unwrap()
    }

    fn position(&self, id: usize) -> Option<usize> {
        self.chain.iter().rposition(|link| link.owner == id && link.name == self.clusters[id].name)
    }

    fn has_successor(&self, id: usize) -> bool {
        self.position(id).is_some_and(|at| at + 1 < self.chain.len())
    }

    fn state(&self, id: usize) -> Option<State> {
        match self.role(id) {
            Role::Primary if id == FIRST => Some(self.first_state),
            Role::Primary => Some(State::Primary),
            Role::Planned => Some(State::Planned),
            Role::Forced => Some(State::Forced),
            Role::Restored => Some(State::Restored),
            _ => None,
        }
    }

    fn event(&self, id: usize) -> Event {
        if self.role(id) == Role::Restored {
            let is_alive = self.clusters[..RESTORED].iter().any(Cluster::accepts_writes);
            return if is_alive { Event::Contested } else { Event::Abandoned };
        }

        let Some(at) = self.position(id) else { return Event::Nothing };
        let (has_successor, claims) = (self.has_successor(id), &self.chain[at + 1..]);
        match self.role(id) {
            Role::Forced => Event::of_promotion(has_successor, None),
            Role::Planned => Event::of_promotion(has_successor, self.chain[at - 1].is_handed_over),
            _ if !has_successor => Event::Nothing,
            _ => {
                let has_ended = self.chain[at].is_handed_over.is_some();
                let is_any_forced = claims.iter().any(|link| link.claim != Claim::Planned);
                let is_silent = self.role(claims[0].owner) == Role::Absent
                    && self.state(id) == Some(State::Primary);
                match Event::of_claims(has_ended, is_any_forced, claims[0].verdict) {
                    Event::Requested if is_silent => Event::Abandoned,
                    event => event,
                }
            }
        }
    }

    fn append(&mut self, owner: usize, claim: Claim) {
        if claim == Claim::Forced {
            for link in &mut self.chain {
                link.is_handed_over.get_or_insert(false);
            }
        }
        self.chain.push(Link {
            owner,
            name: self.clusters[owner].name,
            claim,
            verdict: None,
            is_handed_over: None,
            is_fenced: false,
            reports_unfenced: false,
        });
    }

    fn acknowledge(&mut self, id: usize) {
        for link in self.chain.iter_mut().filter(|link| link.owner == id) {
            link.is_fenced = true;
        }
    }

    fn are_others_fenced(&self, id: usize) -> bool {
        let Some(at) = self.position(id) else { return false };
        let others = self.chain[..at].iter().filter(|link| link.owner != id);
        let last: BTreeMap<usize, bool> = others.map(|link| (link.owner, link.is_fenced)).collect();
        last.into_values().all(|is_fenced| is_fenced)
    }

    fn look(&mut self, rules: &[Rule], id: usize, event: Event) {
        let action = self.state(id).map_or(Action::Wait, |state| look_up(rules, state, event));
        self.clusters[id].next = (action != Action::Wait).then_some((action, self.chain.len()));
    }

    fn act(&mut self, id: usize) {
        let Some((action, length)) = self.clusters[id].next.take() else { return };
        let is_first_to_append = length == self.chain.len();
        let at = self.position(id).unwrap_or(0);
        match action {
            Action::Accept => {
                self.chain[at + 1].verdict.get_or_insert(Verdict::Accepted);
            }
            Action::Cancel => {
                self.chain[at + 1].verdict.get_or_insert(Verdict::Cancelled);
            }
            Action::Reclaim if is_first_to_append => self.append(id, Claim::Reclaimed),
            Action::Reclaim | Action::Wait => {}
            Action::HandOver => self.clusters[id].role = Role::HandingOver,
            Action::StepDown => self.clusters[id].role = Role::Replaced,
            Action::Open => {
                self.clusters[id].reports_unfenced =
                    self.role(id) == Role::Forced || self.chain[at - 1].reports_unfenced;
                self.clusters[id].role = Role::Primary;
            }
            Action::Withdraw => {
                self.clusters[id].role = Role::Standby;
                self.acknowledge(id);
            }
            Action::Succeed => {
                self.append(id, Claim::Forced);
                self.clusters[id].role = Role::Primary;
                // The operator's word stands in for the finding.
                self.clusters[id].reports_unfenced = true;
            }
            Action::Report => self.clusters[id].role = Role::Rival,
        }
    }

    /// Takes the step that a role implies, and that needs no decision.
    fn proceed(&mut self, id: usize) {
        let reports_unfenced = self.clusters[id].reports_unfenced;
        let is_still_unfenced = reports_unfenced && !self.are_others_fenced(id);
        match (self.role(id), self.position(id)) {
            (Role::Forced | Role::Primary, None) => self.append(id, Claim::Forced),
            (Role::Primary, _) => self.clusters[id].reports_unfenced = is_still_unfenced,
            (role @ (Role::HandingOver | Role::Replaced), at) => {
                if let (Role::HandingOver, Some(at)) = (role, at) {
                    self.chain[at].is_handed_over.get_or_insert(true);
                    self.chain[at].reports_unfenced = reports_unfenced;
                }
                if !is_still_unfenced {
                    self.acknowledge(id);
                }
                self.clusters[id].role = Role::Standby;
                self.clusters[id].reports_unfenced = false;
            }
            _ => {}
        }
    }

    fn with(&self, change: impl FnOnce(&mut World)) -> World {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    /// Returns the worlds after one step of a cluster.
    fn steps(&self, rules: &[Rule], id: usize) -> Vec<World> {
        match self.clusters[id] {
            Cluster { role: Role::Absent, .. } => Vec::new(),
            Cluster { next: Some(_), .. } => {
                vec![self.with(|it| it.act(id)), self.with(|it| it.clusters[id].next = None)]
            }
            _ => vec![
                self.with(|it| it.look(rules, id, self.event(id))),
                self.with(|it| it.look(rules, id, Event::Unreachable)),
                self.with(|it| it.proceed(id)),
            ],
        }
    }

    /// Returns the worlds after one act of the operator at a cluster.
    fn operations(&self, id: usize) -> Vec<World> {
        let Some(acts) = self.acts.checked_sub(1) else { return Vec::new() };
        let calm = World { acts, ..self.clone() };
        let upset = World { is_calm: false, ..calm.clone() };
        let Cluster { role, name, .. } = self.clusters[id];
        let become_one = |role, name| upset.with(|it| it.clusters[id] = Cluster::new(role, name));

        let mut worlds = Vec::new();
        if role != Role::Absent {
            worlds.push(become_one(Role::Absent, name));
        }
        if role == Role::Rival || (id == RESTORED && name == 0) {
            worlds.push(become_one(Role::Restored, 1));
        }
        if matches!(role, Role::Standby | Role::Planned) {
            worlds.push(become_one(Role::Forced, name + 2));
        }

        // A standby can ask only a cluster whose backup it has followed.
        let has_served = matches!(self.role(self.last().owner), Role::Primary | Role::Absent);
        if role == Role::Standby && has_served {
            worlds.push(calm.with(|it| {
                it.clusters[id] = Cluster::new(Role::Planned, name + 2);
                it.append(id, Claim::Planned);
            }));
        }
        if role == Role::Planned && self.first_state != State::Earlier {
            let at = self.position(id).unwrap();
            worlds.push(calm.with(|it| {
                it.chain[at].verdict.get_or_insert(Verdict::Cancelled);
            }));
        }
        for (from, to) in
            [(State::Primary, State::WithoutBackup), (State::WithoutBackup, State::Primary)]
        {
            if id == FIRST && self.state(id) == Some(from) {
                worlds.push(upset.with(|it| it.first_state = to));
            }
        }
        worlds
    }

    /// Returns the world in which the clusters come to rest, if all that exist run and reach the bucket.
    fn settled(&self, rules: &[Rule]) -> World {
        let mut world = self.clone();
        loop {
            let before = world.clone();
            for id in (0..3).filter(|id| self.role(*id) != Role::Absent) {
                world.act(id);
                world.proceed(id);
                let event = world.event(id);
                world.look(rules, id, event);
                world.act(id);
            }
            if world == before {
                return world;
            }
        }
    }

    /// Returns the first promise that this world breaks at once.
    fn fault(&self, rules: &[Rule]) -> Option<&'static str> {
        let writers: Vec<&Cluster> =
            self.clusters.iter().filter(|it| it.accepts_writes()).collect();
        let is_reported = writers.iter().any(|it| it.reports_unfenced || it.role != Role::Primary);
        if writers.len() > 1 && !is_reported {
            return Some("two clusters accept writes, and neither reports it");
        }

        for id in 0..3 {
            let Some(state @ (State::Planned | State::Forced)) = self.state(id) else { continue };
            if self.has_successor(id) && look_up(rules, state, self.event(id)) != Action::Withdraw {
                return Some("a standby that was replaced continues its promotion");
            }
            if state == State::Forced && look_up(rules, state, Event::Unreachable) != Action::Open {
                return Some("a forced promotion needs the bucket");
            }
        }
        None
    }

    /// Returns the first promise that this world breaks once it has [settled](World::settled).
    fn lasting_fault(&self, rules: &[Rule]) -> Option<&'static str> {
        let end = self.settled(rules);
        let primaries: Vec<usize> = (0..3).filter(|id| end.role(*id) == Role::Primary).collect();
        let has = |role: Role| end.clusters.iter().any(|it| it.role == role);

        let ignores_claims = self.first_state == State::Forbidding
            && end.chain.iter().any(|link| link.claim == Claim::Forced);
        let waits_for_backup = end.state(FIRST) == Some(State::WithoutBackup)
            && matches!(end.event(FIRST), Event::Requested | Event::Accepted);
        let is_left_behind = primaries
            .iter()
            .any(|id| end.has_successor(*id) && !(*id == FIRST && waits_for_backup));

        let is_asked = self.is_calm
            && matches!(self.first_state, State::Primary | State::Earlier)
            && self.chain.len() == 2
            && self.last().verdict.is_none();
        let is_binding =
            |link: &Link| link.claim == Claim::Forced || link.verdict == Some(Verdict::Accepted);
        let is_alone = self.first_state != State::Earlier
            && self.clusters.map(|it| it.role) == [Role::Primary, Role::Absent, Role::Absent]
            && self.clusters[FIRST].next.is_none()
            && !self.chain.iter().any(is_binding);

        let promises = [
            (primaries.len() > 1 && !ignores_claims, "two primaries remain"),
            (self.is_calm && primaries.len() != 1, "planned switches leave no primary"),
            (has(Role::Forced) || has(Role::Restored), "a cluster never takes its place"),
            (is_left_behind && !ignores_claims, "no standby can succeed the primary any more"),
            (
                self.is_calm && has(Role::Planned) && !waits_for_backup,
                "a planned switch never ends",
            ),
            (is_asked && primaries != [STANDBY], "a planned switch does not take place"),
            (is_alone && primaries != [FIRST], "a primary steps down for a deleted standby"),
        ];
        promises.into_iter().find(|(is_broken, _)| *is_broken).map(|(_, promise)| promise)
    }
}

/// Returns the number of worlds that an operator reaches with so many acts, or the first fault.
fn explore(rules: &[Rule], acts: u8) -> Result<usize, String> {
    let rules = &[rules, EARLIER_RULES].concat();
    let states = [State::Primary, State::WithoutBackup, State::Forbidding, State::Earlier];
    let mut queue = VecDeque::from(states.map(|state| World::new(state, acts)));
    let mut seen: HashSet<World> = queue.iter().cloned().collect();

    while let Some(world) = queue.pop_front() {
        if let Some(fault) = world.fault(rules).or_else(|| world.lasting_fault(rules)) {
            return Err(format!("{fault}: {world:#?}"));
        }
        for id in 0..3 {
            let next = world.steps(rules, id).into_iter().chain(world.operations(id));
            queue.extend(next.filter(|it| seen.insert(it.clone())));
        }
    }
    Ok(seen.len())
}

#[test]
fn no_order_of_requests_and_failures_breaks_a_promise() {
    let worlds = explore(RULES, 3).unwrap_or_else(|fault| panic!("{fault}"));
    assert!(worlds > 1_000, "only {worlds} worlds were reached");
}

#[test]
fn the_check_fails_without_any_one_rule() {
    for index in 0..RULES.len() {
        let mut rules = RULES.to_vec();
        let removed = rules.remove(index);
        assert!(explore(&rules, 2).is_err(), "nothing needs {removed:?}");
    }
}

#[test]
fn the_check_finds_the_faults_of_earlier_rules() {
    let faults: [(Rule, &str); 3] = [
        ((&[State::Primary], Event::Abandoned, Action::HandOver), "for a deleted standby"),
        ((&[State::Planned], Event::Replaced, Action::Open), "continues its promotion"),
        ((&[State::WithoutBackup], Event::Replaced, Action::Wait), "two primaries remain"),
    ];
    for (rule, expected) in faults {
        let fault = explore(&[&[rule][..], RULES].concat(), 2).unwrap_err();
        assert!(fault.contains(expected), "{rule:?}: {fault}");
    }
}
