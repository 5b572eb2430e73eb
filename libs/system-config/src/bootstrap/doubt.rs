//! The risks of a manual recovery, as the operator is told of them.

use std::fmt;

use plinth_types::{Epoch, GroupId, NodeId, ServiceRef};

use super::{Keeper, Missing};
use crate::Stamp;

/// What may be lost, or is not known. Each is a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// It has not answered.
    Unheard(Missing),
    /// A worker has responded, but has not described its data, so a rebuilt layout omits it.
    Undescribed(Keeper),
    /// A coordinator that has not answered will be no member.
    LeftOut(ServiceRef),
    /// A group is given up.
    GivenUp(GroupId),
    /// Too few storages of the configuration's team have one that can be read.
    TeamLost {
        /// How many have.
        valid: usize,
        /// How many there are.
        members: usize,
    },
    /// A log of the configuration's layout does not say that it is the newest.
    LogUnproven(Keeper),
    /// A worker has served a later epoch.
    LaterEpoch {
        /// The worker.
        service: ServiceRef,
        /// The epoch.
        epoch: Epoch,
    },
    /// Another configuration has the same place.
    Ambiguous(Stamp),
    /// The parameters are not known.
    DefaultParameters,
    /// The users are not known, so only the administrator will have access.
    UsersLost,
    /// A log that an earlier epoch has left is not used.
    OlderLog {
        /// The log.
        log: Keeper,
        /// Its newest epoch.
        epoch: Epoch,
        /// That of the others.
        newest: Epoch,
    },
    /// A storage is behind others: it may have been replaced.
    OlderStorage {
        /// The storage.
        storage: Keeper,
        /// Its newest epoch.
        epoch: Epoch,
        /// That of the others.
        newest: Epoch,
    },
    /// The cluster was in use, as this node knows, and nobody knows any more which nodes it had.
    Uncounted(NodeId),
    /// There is nothing to go on from: the cluster is begun as a new one, with whatever id it has.
    BeginsAnew,
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Doubt::Unheard(missing) => {
                write!(f, "{missing} has not responded, so its data is ignored")
            }
            Doubt::Undescribed(Keeper { service, store }) => write!(
                f,
                "{service} (store {store}) is running, but has not described its data in time, so this plan \
                 omits it; run `plinth recover` again for a plan that includes it"
            ),
            Doubt::LeftOut(service) => write!(
                f,
                "{service} has not answered and will not be a member of the new group; if it comes back, \
                 add it with `plinth members add`. It must not be started while the new members are down"
            ),
            Doubt::GivenUp(group) => {
                write!(
                    f,
                    "the coordinators' group {group} is abandoned, and everything that it recorded is lost"
                )
            }
            Doubt::TeamLost { valid, members } => write!(
                f,
                "only {valid} of the {members} storages of the configuration's team have one that can \
                 be read"
            ),
            Doubt::LogUnproven(Keeper { service, store }) => write!(
                f,
                "{service} (store {store}) does not show that no later epoch was in force: changes \
                 and commits of a later one would be lost"
            ),
            Doubt::LaterEpoch { service, epoch } => write!(
                f,
                "{service} took part in epoch {epoch}, which is newer than this configuration; changes recorded in that epoch will be lost"
            ),
            Doubt::Ambiguous(stamp) => {
                write!(f, "another configuration also has {stamp}; the one shown will be used")
            }
            Doubt::DefaultParameters => {
                f.write_str("every parameter goes back to its default, and policies too")
            }
            Doubt::UsersLost => f.write_str(
                "any users and issuers are lost, so only the administrator will have access to keys: set any authorities and \
                 revoked certificates with `plinth certs clients set` and add the users again, or open the cluster to everyone with `plinth users disable`",
            ),
            Doubt::OlderLog { log, epoch, newest } => write!(
                f,
                "{} (store {}) was last part of epoch {epoch}, others of {newest}: it is not used",
                log.service, log.store
            ),
            Doubt::OlderStorage { storage, epoch, newest } => write!(
                f,
                "{} (store {}) was last part of epoch {epoch}, others of {newest}: it may have been \
                 replaced",
                storage.service, storage.store
            ),
            Doubt::Uncounted(node) => write!(
                f,
                "{node} has belonged to this cluster, and no list of its nodes can be read: nodes that \
                 were added later and are down now are not counted, and what they hold will be orphaned"
            ),
            Doubt::BeginsAnew => f.write_str(
                "no responding service has any state, so the cluster starts with defaults \
                 and without data, and has only the users with which it was founded",
            ),
        }
    }
}
