//! A change of parameters: whether it may be made, and what the configuration is after it. Pure.
//!
//! A change is judged as a whole, by the configuration that it would make and by the nodes that
//! report. What it does not raise is never a reason to refuse it: a cluster that has lost nodes can
//! still be configured, and so can a recovery that lacks something.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{NodeId, ServiceKind, Zone};
use serde::{Deserialize, Serialize};

use crate::{Applied, Parameter, ParameterError, Parameters, Recorded};

/// The most workers of a kind that a change of parameters asks of one node.
pub const WORKERS_PER_NODE: u64 = 8;

/// What a node that reports can run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSupply {
    /// The node.
    pub node: NodeId,
    /// The node's failure zone, such as a rack.
    pub zone: Zone,
    /// The kinds of worker that the node's foreman can start.
    pub makes: BTreeSet<ServiceKind>,
    /// How many workers of each kind run on it.
    pub runs: BTreeMap<ServiceKind, u64>,
    /// True if the node's gateway runs with `--etcd-client-ca`.
    pub requires_credentials: bool,
}

/// What the nodes that report can run, each node once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Supply(pub Vec<NodeSupply>);

impl Supply {
    /// How many nodes can run a worker of this kind.
    pub(crate) fn nodes(&self, kind: ServiceKind) -> u64 {
        self.0.iter().filter(|node| node.room(kind) > 0).count() as u64
    }

    /// How many workers of this kind the nodes can run.
    fn room(&self, kind: ServiceKind) -> u64 {
        self.0.iter().map(|node| node.room(kind)).sum()
    }
}

impl NodeSupply {
    pub(crate) fn room(&self, kind: ServiceKind) -> u64 {
        let running = self.runs.get(&kind).copied().unwrap_or(0);
        if self.makes.contains(&kind) { running.max(WORKERS_PER_NODE) } else { running }
    }
}

/// Why parameters can't be changed so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// No parameter is named.
    #[error("no parameter is named: there is nothing to change")]
    Nothing,
    /// A parameter is unknown, or would have a value that it must not have.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    /// Each copy needs a node of its own.
    #[error(
        "{name} is {value}, and {nodes} nodes report that can run a {kind}: it can be at most {nodes}"
    )]
    TooFewNodes {
        /// The parameter.
        name: &'static str,
        /// What it is to be.
        value: u64,
        /// What each copy needs.
        kind: ServiceKind,
        /// How many nodes can run one.
        nodes: u64,
    },
    /// The nodes can't run so many.
    #[error(
        "{name} is {value}, and the {nodes} nodes that report can run {room} {kind}s: it can be at most {room}"
    )]
    NoRoom {
        /// The parameter.
        name: &'static str,
        /// What it is to be.
        value: u64,
        /// What there would be too many of.
        kind: ServiceKind,
        /// How many nodes report.
        nodes: u64,
        /// How many they can run.
        room: u64,
    },
    /// The node's gateway would undo the change, after the others had served anonymous callers for a moment.
    #[error(
        "require_credentials must stay 1 while {0} runs with --etcd-client-ca; remove that flag from every node first"
    )]
    Protected(NodeId),
    /// The change would erase an administrator's authorities, or revoked certificates.
    #[error(
        "require_credentials must stay 1 while etcd's clients need certificates; run `plinth certs clients remove` first"
    )]
    ClientTrust,
}

impl ChangeError {
    /// The parameter that should be another.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self {
            ChangeError::Parameter(error) => Some(error.name()),
            ChangeError::TooFewNodes { name, .. } | ChangeError::NoRoom { name, .. } => Some(name),
            ChangeError::Protected(_) | ChangeError::ClientTrust => Some("require_credentials"),
            ChangeError::Nothing => None,
        }
    }

    /// Whether nothing is wrong with the value, and the nodes that report can't satisfy it.
    #[must_use]
    pub const fn is_unsatisfiable(&self) -> bool {
        matches!(
            self,
            ChangeError::TooFewNodes { .. }
                | ChangeError::NoRoom { .. }
                | ChangeError::Protected(_)
                | ChangeError::ClientTrust
        )
    }
}

/// The change of one parameter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = ChangedParameter)]
pub struct Changed {
    /// The parameter's name.
    pub name: String,
    /// The parameter's previous value.
    pub from: u64,
    /// The parameter's new value.
    pub to: u64,
    /// How the change takes effect.
    pub applied: Applied,
}

/// A change that may be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// Every parameter as it is after the change.
    pub parameters: Parameters,
    /// What is another, in the order of the fields. Empty where all is so already.
    pub changed: Vec<Changed>,
}

impl Proposal {
    /// Describes the step from one set of parameters to another, without judging it.
    #[must_use]
    pub fn between(before: &Parameters, after: Parameters) -> Proposal {
        let pairs = before.all().into_iter().zip(after.all());
        let changed = pairs.filter(|(old, new)| old.value != new.value).map(|(old, new)| Changed {
            name: new.name.to_owned(),
            from: old.value,
            to: new.value,
            applied: new.applied,
        });
        Proposal { changed: changed.collect(), parameters: after }
    }

    /// Whether the change takes effect by a new epoch.
    #[must_use]
    pub fn begins_epoch(&self) -> bool {
        self.changed.iter().any(|changed| changed.applied == Applied::NewEpoch)
    }

    /// What changes, for people: `logs from 3 to 2, replication from 3 to 2`.
    #[must_use]
    pub fn describe(&self) -> String {
        let words = self.changed.iter().map(|Changed { name, from, to, .. }| {
            let (from, to) = (from.to_string(), to.to_string());
            format!("{name} from {from} to {to}")
        });
        words.collect::<Vec<_>>().join(", ")
    }
}

impl Recorded {
    /// Judges a change of parameters, by name and value, as a whole.
    ///
    /// # Errors
    /// Everything that is wrong with it; never empty.
    pub fn propose(
        &self,
        changes: &BTreeMap<String, u64>,
        supply: &Supply,
    ) -> Result<Proposal, Vec<ChangeError>> {
        let before = &self.config.parameters;
        let mut after = before.clone();
        let mut errors: Vec<ChangeError> = Vec::new();
        if changes.is_empty() {
            errors.push(ChangeError::Nothing);
        }
        for (name, value) in changes {
            errors.extend(after.set(name, *value).err().map(ChangeError::from));
        }
        after.fix_named_sizes(before, changes);
        after.cover_replication();
        after.cover_majority(&self.config.usable(supply));
        // What is wrong with other parameters was so before.
        let known = before.problems();
        let problems = after.problems().into_iter().filter(|problem| !known.contains(problem));
        errors.extend(problems.map(|problem| as_asked(problem, changes).into()));
        if after.require_credentials < before.require_credentials {
            let protected = supply.0.iter().find(|it| it.requires_credentials);
            errors.extend(protected.map(|it| ChangeError::Protected(it.node.clone())));
            if let Some(trust) = &self.config.client_trust
                && (trust.set_by_administrator || !trust.revoked.is_empty())
            {
                errors.push(ChangeError::ClientTrust);
            }
        }
        if errors.is_empty() {
            let supply = self.config.usable(supply);
            let pairs = before.all().into_iter().zip(after.all());
            let raised = pairs.filter(|(before, after)| after.value > before.value);
            errors.extend(raised.filter_map(|(_, after)| unsatisfied(&after, &supply)));
        }
        if !errors.is_empty() {
            return Err(errors);
        }
        Ok(Proposal::between(before, after))
    }

    /// The next configuration, with these parameters. Opening the cluster also ends the need for client certificates.
    #[must_use]
    pub fn with_parameters(&self, parameters: Parameters) -> Recorded {
        let mut next = self.clone();
        next.config.config_version = self.config.config_version.next();
        if parameters.require_credentials == 0 {
            next.config.client_trust = None;
        }
        next.config.parameters = parameters;
        next
    }
}

/// A value that is too large for its field is told as it was asked for.
fn as_asked(mut problem: ParameterError, changes: &BTreeMap<String, u64>) -> ParameterError {
    if let ParameterError::OutOfBounds { name, value, .. } = &mut problem
        && let Some(asked) = changes.get(*name)
    {
        *value = *asked;
    }
    problem
}

/// Why the nodes that report can't satisfy a parameter.
pub(crate) fn unsatisfied(parameter: &Parameter, supply: &Supply) -> Option<ChangeError> {
    let Parameter { name, value, .. } = *parameter;
    let spread: &[ServiceKind] = match name {
        "replication" => &[ServiceKind::Storage, ServiceKind::Log],
        "config_team" => &[ServiceKind::Storage],
        _ => &[],
    };
    let (kind, nodes) = spread
        .iter()
        .map(|kind| (*kind, supply.nodes(*kind)))
        .min_by_key(|(_, nodes)| *nodes)
        .unzip();
    if let (Some(kind), Some(nodes)) = (kind, nodes)
        && value > nodes
    {
        return Some(ChangeError::TooFewNodes { name, value, kind, nodes });
    }
    let kind = match name {
        "logs" => ServiceKind::Log,
        "commit_proxies" => ServiceKind::CommitProxy,
        "resolvers" => ServiceKind::Resolver,
        _ => return None,
    };
    let (room, nodes) = (supply.room(kind), supply.0.len() as u64);
    (value > room).then_some(ChangeError::NoRoom { name, value, kind, nodes, room })
}
