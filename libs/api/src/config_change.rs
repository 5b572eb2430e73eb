//! Every kind of change of the configuration that is asked for, judged in one place: by the director of a ready
//! epoch, and by the coordinators' leader while none is ready.

use std::collections::BTreeMap;

use plinth_system_config::backup::BackupError;
use plinth_system_config::{NodeEntry, Proposal, Readers, Recorded, Supply};
use plinth_types::{ConfigVersion, Epoch, NodeId};
use serde::Serialize;

use crate::backup::{self, BackupChanged, ChangeBackup};
use crate::client_trust::{self, ChangeClientTrust, ClientTrustChanged};
use crate::config::{
    self, ConfigPatch, ConfigPatched, LevelRaised, Outcome, PatchState, RaiseLevel, level_refused,
};
use crate::foreman::NodeReport;
use crate::issuers::{self, ChangeIssuer, IssuerChanged};
use crate::members::{self, MembersRecorded, RecordMembers};
use crate::nodes::{self, NodeOrdered, OrderNode};
use crate::shards::{self, ChangeShards, ShardsChanged};
use crate::users::{self, AccountsChanged, ChangeAccounts, ChangeUser, ListedUser, UserChanged};
use crate::{ErrorCode, Problem};

/// A change of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigChange {
    /// Of parameters.
    Parameters(ConfigPatch),
    /// Of the level that the configuration is written at.
    FormatLevel(RaiseLevel),
    /// Of a node's state.
    Node(OrderNode),
    /// Of a user.
    User(ChangeUser),
    /// Of users, roles or the switch for authentication, as etcd's API changes them.
    Accounts(ChangeAccounts),
    /// Of an issuer of users' tokens.
    Issuer(ChangeIssuer),
    /// Of the certificates that etcd's clients need.
    ClientTrust(ChangeClientTrust),
    /// Of the backup or the restore.
    Backup(ChangeBackup),
    /// Of the shards.
    Shards(ChangeShards),
    /// Of who the coordinators are. Their leader asks for it.
    Coordinators(RecordMembers),
}

/// What the nodes that report say, as far as changes are judged by it.
#[derive(Clone, Debug, Default)]
pub struct ReportedNodes {
    /// What they can run.
    pub supply: Supply,
    /// What they can read.
    pub readers: Readers,
    /// How the configuration would name them.
    pub entries: BTreeMap<NodeId, NodeEntry>,
}

impl<'a> FromIterator<&'a NodeReport> for ReportedNodes {
    fn from_iter<I: IntoIterator<Item = &'a NodeReport>>(reports: I) -> Self {
        let mut nodes = ReportedNodes::default();
        for report in reports {
            nodes.supply.0.push(report.supply());
            nodes.readers.0.insert(report.node.clone(), report.reads());
            nodes.entries.insert(report.node.clone(), report.entry());
        }
        nodes
    }
}

/// What a change comes to.
#[derive(Clone, Debug)]
pub struct JudgedChange {
    /// The configuration after it; none where all is so already.
    pub next: Option<Recorded>,
    /// What it does, for people.
    pub what: String,
    /// Whether the running epoch must end for it.
    pub begins_epoch: bool,
    before: ConfigVersion,
    effect: Effect,
}

/// What an answer says beside how far the change has come.
#[derive(Clone, Debug)]
enum Effect {
    Parameters(Proposal),
    FormatLevel { from: u32, level: u32 },
    Node(NodeOrdered),
    User(Option<ListedUser>),
    Accounts,
    Issuer,
    ClientTrust,
    Backup,
    Shards,
    Coordinators,
}

/// What became of a change: on the wire, the answer of its own kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum ConfigChanged {
    /// Of parameters.
    Parameters(ConfigPatched),
    /// Of the format level.
    FormatLevel(LevelRaised),
    /// Of a node's state.
    Node(NodeOrdered),
    /// Of a user.
    User(UserChanged),
    /// Of users, roles or the switch.
    Accounts(AccountsChanged),
    /// Of an issuer.
    Issuer(IssuerChanged),
    /// Of the certificates that etcd's clients need.
    ClientTrust(ClientTrustChanged),
    /// Of the backup or the restore.
    Backup(BackupChanged),
    /// Of the shards.
    Shards(ShardsChanged),
    /// Of who the coordinators are.
    Coordinators(MembersRecorded),
}

impl Outcome for ConfigChanged {
    fn state(&self) -> PatchState {
        match self {
            ConfigChanged::Parameters(answer) => answer.state,
            ConfigChanged::FormatLevel(answer) => answer.state,
            ConfigChanged::Node(answer) => answer.state,
            ConfigChanged::User(answer) => answer.state,
            ConfigChanged::Accounts(answer) => answer.state,
            ConfigChanged::Issuer(answer) => answer.state,
            ConfigChanged::ClientTrust(answer) => answer.state,
            ConfigChanged::Backup(answer) => answer.state,
            ConfigChanged::Shards(answer) => answer.state,
            // Answered only once it is in storage.
            ConfigChanged::Coordinators(_) => PatchState::Durable,
        }
    }

    fn config_version(&self) -> ConfigVersion {
        match self {
            ConfigChanged::Parameters(answer) => answer.config_version,
            ConfigChanged::FormatLevel(answer) => answer.config_version,
            ConfigChanged::Node(answer) => answer.config_version,
            ConfigChanged::User(answer) => answer.config_version,
            ConfigChanged::Accounts(answer) => answer.config_version,
            ConfigChanged::Issuer(answer) => answer.config_version,
            ConfigChanged::ClientTrust(answer) => answer.config_version,
            ConfigChanged::Backup(answer) => answer.config_version,
            ConfigChanged::Shards(answer) => answer.config_version,
            ConfigChanged::Coordinators(answer) => answer.config_version,
        }
    }
}

impl ConfigChange {
    /// Turns [`JudgedChange::what`] into an entry for a list of changes of all kinds.
    #[must_use]
    pub fn summary(&self, what: &str) -> String {
        match self {
            ConfigChange::Parameters(_) => format!("parameters: {what}"),
            _ => what.to_owned(),
        }
    }

    /// Refuses a change of users at a standby, which copies those of its primary, and in a read-only cluster, whose snapshot
    /// may already have been saved.
    fn check_role(&self, recorded: &Recorded) -> Result<(), Box<Problem>> {
        let is_of_users = matches!(
            self,
            ConfigChange::User(_)
                | ConfigChange::Accounts(_)
                | ConfigChange::Issuer(_)
                | ConfigChange::ClientTrust(_)
        );
        // A former primary keeps its own users until it follows its successor.
        if is_of_users
            && recorded.config.backups.standby().is_some_and(|it| it.demoted_in.is_none())
        {
            return Err(backup::refused(&BackupError::Standby).into());
        }

        let is_in_snapshots = matches!(self, ConfigChange::User(_) | ConfigChange::Accounts(_));
        if is_in_snapshots && recorded.config.backups.read_only.is_some() {
            return Err(backup::refused(&BackupError::ReadOnly).into());
        }
        Ok(())
    }

    /// Judges the change as a whole, by the configuration that is recorded and by the nodes that report.
    ///
    /// # Errors
    /// Why it must not be made.
    pub fn judge(
        &self,
        recorded: &Recorded,
        nodes: &ReportedNodes,
    ) -> Result<JudgedChange, Box<Problem>> {
        self.check_role(recorded)?;

        let before = recorded.config.config_version;
        let (next, what, effect) = match self {
            ConfigChange::Parameters(patch) => {
                let proposal = recorded
                    .propose(&patch.parameters.0, &nodes.supply)
                    .map_err(|errors| config::refused(&errors))?;
                let is_new = !proposal.changed.is_empty();
                let next = is_new.then(|| recorded.with_parameters(proposal.parameters.clone()));
                (next, proposal.describe(), Effect::Parameters(proposal))
            }
            ConfigChange::FormatLevel(order) => {
                let next = recorded
                    .raised(order.level, &nodes.readers, &order.without)
                    .map_err(|error| level_refused(&error))?;
                let from = recorded.config.format_level;
                (next, order.describe(recorded), Effect::FormatLevel { from, level: order.level })
            }
            ConfigChange::Node(order) => {
                let seen = nodes.entries.get(&order.node).cloned();
                let next = recorded
                    .ordered(&order.node, order.standing, seen, &nodes.supply)
                    .map_err(|error| nodes::refused(&error))?;
                let answer = order.answer(PatchState::DryRun, recorded, Epoch::ZERO);
                (next, order.describe(), Effect::Node(answer))
            }
            ConfigChange::User(order) => {
                let next = recorded
                    .with_user(&order.name, &order.change)
                    .map_err(|error| users::refused(&error))?;
                let after = &next.as_ref().unwrap_or(recorded).config.users;
                let user = after.get(&order.name).map(|user| ListedUser::new(&order.name, user));
                (next, order.describe(), Effect::User(user))
            }
            ConfigChange::Accounts(order) => {
                (order.apply(recorded)?, order.change.describe(), Effect::Accounts)
            }
            ConfigChange::Issuer(order) => {
                let next = recorded
                    .with_issuer(&order.name, order.issuer.as_ref())
                    .map_err(|error| issuers::refused(&error))?;
                (next, order.describe(), Effect::Issuer)
            }
            ConfigChange::ClientTrust(ChangeClientTrust { change }) => {
                let next = recorded
                    .with_client_trust(change, &nodes.supply)
                    .map_err(|error| client_trust::refused(&error))?;
                (next, change.describe().to_owned(), Effect::ClientTrust)
            }
            ConfigChange::Backup(ChangeBackup { change }) => {
                let next = recorded.with_backup(change).map_err(|error| backup::refused(&error))?;
                (next, change.describe(), Effect::Backup)
            }
            ConfigChange::Shards(ChangeShards { change }) => {
                let next = recorded
                    .with_shards(change, &nodes.entries)
                    .map_err(|error| shards::refused(&error))?;
                (next, change.describe(), Effect::Shards)
            }
            ConfigChange::Coordinators(order) => {
                let next = record_members(order, recorded, nodes)?;
                (next, order.what.clone(), Effect::Coordinators)
            }
        };
        let begins_epoch = self.begins_epoch(&effect, next.is_some());
        Ok(JudgedChange { next, what, begins_epoch, before, effect })
    }

    /// Returns true if the running epoch must end. `is_new` is false if the change is in force.
    fn begins_epoch(&self, effect: &Effect, is_new: bool) -> bool {
        match (self, effect) {
            (_, Effect::Parameters(proposal)) => proposal.begins_epoch(),
            (ConfigChange::Backup(order), _) => is_new && order.change.begins_epoch(),
            _ => false,
        }
    }
}

fn record_members(
    order: &RecordMembers,
    recorded: &Recorded,
    nodes: &ReportedNodes,
) -> Result<Option<Recorded>, Box<Problem>> {
    let RecordMembers { expected, coordinators, next_coordinators, .. } = order;
    let config = &recorded.config;
    if (&config.coordinators, &config.next_coordinators) == (coordinators, next_coordinators) {
        // An earlier request has done it, and its answer was lost.
        return Ok(None);
    }
    if config.config_version != *expected {
        let detail = format!("configuration {} is recorded, not {expected}", config.config_version);
        return Err(Problem::new(ErrorCode::PreconditionFailed, detail).into());
    }
    let next =
        recorded.with_members(coordinators.clone(), next_coordinators.clone(), &nodes.entries);
    next.map(Some).map_err(|error| members::refused(&error).into())
}

impl JudgedChange {
    /// How far the change has come where it is not made: it is so already, or was only to be tried.
    #[must_use]
    pub fn unmade(&self, dry_run: bool) -> PatchState {
        if dry_run && self.next.is_some() { PatchState::DryRun } else { PatchState::Unchanged }
    }

    /// What is answered, in this epoch.
    #[must_use]
    pub fn answer(&self, state: PatchState, epoch: Epoch) -> ConfigChanged {
        let config_version = match state {
            PatchState::DryRun | PatchState::Unchanged => self.before,
            PatchState::Recorded | PatchState::Durable => self.before.next(),
        };
        match self.effect.clone() {
            Effect::Parameters(proposal) => ConfigChanged::Parameters(ConfigPatched::new(
                proposal,
                state,
                config_version,
                epoch,
            )),
            Effect::FormatLevel { from, level } => ConfigChanged::FormatLevel(LevelRaised {
                state,
                config_version,
                epoch,
                from,
                level,
            }),
            Effect::Node(answer) => {
                ConfigChanged::Node(NodeOrdered { state, config_version, epoch, ..answer })
            }
            Effect::User(user) => {
                ConfigChanged::User(UserChanged { state, config_version, epoch, user })
            }
            Effect::Accounts => {
                ConfigChanged::Accounts(AccountsChanged { state, config_version, epoch })
            }
            Effect::Issuer => ConfigChanged::Issuer(IssuerChanged { state, config_version, epoch }),
            Effect::ClientTrust => {
                ConfigChanged::ClientTrust(ClientTrustChanged { state, config_version, epoch })
            }
            Effect::Backup => ConfigChanged::Backup(BackupChanged { state, config_version, epoch }),
            Effect::Shards => ConfigChanged::Shards(ShardsChanged { state, config_version, epoch }),
            Effect::Coordinators => ConfigChanged::Coordinators(MembersRecorded { config_version }),
        }
    }
}
