//! A change of the configuration as it is asked for, at a service that makes it or passes it on.

use std::time::Duration;

use http::HeaderMap;
use plinth_api::backup::{CHANGE_BACKUP, ChangeBackup};
use plinth_api::client_trust::{CHANGE_CLIENT_TRUST, ChangeClientTrust};
use plinth_api::config::{PATCH_CONFIG, PatchQuery, RAISE_LEVEL};
use plinth_api::config_change::{ConfigChange, ConfigChanged, JudgedChange, ReportedNodes};
use plinth_api::issuers::{CHANGE_ISSUER, ChangeIssuer};
use plinth_api::members::{RECORD_MEMBERS, RecordMembers};
use plinth_api::nodes::{ORDER_NODE, OrderNode};
use plinth_api::shards::{self, ChangeShards};
use plinth_api::users::{CHANGE_ACCOUNTS, CHANGE_USER, ChangeAccounts, ChangeUser};
use plinth_api::{Answered, CallError, Endpoint, Target};
use plinth_system_config::Recorded;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Author, Condition, Failure, Peers};

/// A change of the configuration that somebody asks for.
#[derive(Clone, Debug)]
pub struct ChangeRequest {
    /// The change.
    pub change: ConfigChange,
    /// Of which configuration it may be made; none where that does not matter.
    condition: Option<Condition>,
    /// Validate the change without applying it.
    pub dry_run: bool,
    /// The sampled span in which the request arrived, for the task that carries it out.
    pub traceparent: Option<String>,
    /// The caller that asked for the change.
    pub author: Author,
}

impl From<OrderNode> for ChangeRequest {
    fn from(order: OrderNode) -> Self {
        let dry_run = order.dry_run;
        ChangeRequest::new(ConfigChange::Node(order), None, dry_run)
    }
}

impl From<ChangeUser> for ChangeRequest {
    fn from(order: ChangeUser) -> Self {
        ChangeRequest::new(ConfigChange::User(order), None, false)
    }
}

impl From<ChangeAccounts> for ChangeRequest {
    fn from(order: ChangeAccounts) -> Self {
        ChangeRequest::new(ConfigChange::Accounts(order), None, false)
    }
}

impl From<ChangeIssuer> for ChangeRequest {
    fn from(order: ChangeIssuer) -> Self {
        ChangeRequest::new(ConfigChange::Issuer(order), None, false)
    }
}

impl From<ChangeClientTrust> for ChangeRequest {
    fn from(order: ChangeClientTrust) -> Self {
        ChangeRequest::new(ConfigChange::ClientTrust(order), None, false)
    }
}

impl From<ChangeBackup> for ChangeRequest {
    fn from(order: ChangeBackup) -> Self {
        ChangeRequest::new(ConfigChange::Backup(order), None, false)
    }
}

impl From<ChangeShards> for ChangeRequest {
    fn from(order: ChangeShards) -> Self {
        ChangeRequest::new(ConfigChange::Shards(order), None, false)
    }
}

impl From<RecordMembers> for ChangeRequest {
    fn from(order: RecordMembers) -> Self {
        let change = ConfigChange::Coordinators(order);
        ChangeRequest::new(change, None, false)
    }
}

impl ChangeRequest {
    fn new(change: ConfigChange, condition: Option<Condition>, dry_run: bool) -> ChangeRequest {
        let traceparent = plinth_telemetry::current_traceparent();
        ChangeRequest { change, condition, dry_run, traceparent, author: Author::current() }
    }

    /// A change that may be made only of the configuration that `If-Match` names.
    ///
    /// # Errors
    /// There is no such header, or more than one.
    pub fn conditional(
        change: ConfigChange,
        headers: &HeaderMap,
        query: PatchQuery,
    ) -> Result<ChangeRequest, Failure> {
        let condition = Some(Condition::of(headers)?);
        Ok(ChangeRequest::new(change, condition, query.dry_run))
    }

    /// Judges the change by the configuration that is recorded and by the nodes that report.
    ///
    /// # Errors
    /// Why it must not be made.
    pub fn judge(
        &self,
        recorded: &Recorded,
        nodes: &ReportedNodes,
    ) -> Result<JudgedChange, Failure> {
        if let Some(condition) = &self.condition {
            condition.check(&recorded.config.config_version)?;
        }
        self.change.judge(recorded, nodes).map_err(Failure)
    }

    /// Asks another service to make it.
    ///
    /// # Errors
    /// The call's.
    pub async fn ask(
        &self,
        peers: &Peers,
        target: &Target,
        limit: Duration,
    ) -> Result<Answered<ConfigChanged>, CallError> {
        match &self.change {
            ConfigChange::Parameters(patch) => {
                let answer = self.send(peers, target, &PATCH_CONFIG, patch, limit).await?;
                Ok(answer.map(ConfigChanged::Parameters))
            }
            ConfigChange::FormatLevel(order) => {
                let answer = self.send(peers, target, &RAISE_LEVEL, order, limit).await?;
                Ok(answer.map(ConfigChanged::FormatLevel))
            }
            ConfigChange::Node(order) => {
                let answer = self.send(peers, target, &ORDER_NODE, order, limit).await?;
                Ok(answer.map(ConfigChanged::Node))
            }
            ConfigChange::User(order) => {
                let answer = self.send(peers, target, &CHANGE_USER, order, limit).await?;
                Ok(answer.map(ConfigChanged::User))
            }
            ConfigChange::Accounts(order) => {
                let answer = self.send(peers, target, &CHANGE_ACCOUNTS, order, limit).await?;
                Ok(answer.map(ConfigChanged::Accounts))
            }
            ConfigChange::Issuer(order) => {
                let answer = self.send(peers, target, &CHANGE_ISSUER, order, limit).await?;
                Ok(answer.map(ConfigChanged::Issuer))
            }
            ConfigChange::ClientTrust(order) => {
                let answer = self.send(peers, target, &CHANGE_CLIENT_TRUST, order, limit).await?;
                Ok(answer.map(ConfigChanged::ClientTrust))
            }
            ConfigChange::Backup(order) => {
                let answer = self.send(peers, target, &CHANGE_BACKUP, order, limit).await?;
                Ok(answer.map(ConfigChanged::Backup))
            }
            ConfigChange::Shards(order) => {
                let answer = self.send(peers, target, &shards::CHANGE, order, limit).await?;
                Ok(answer.map(ConfigChanged::Shards))
            }
            ConfigChange::Coordinators(order) => {
                let answer = self.send(peers, target, &RECORD_MEMBERS, order, limit).await?;
                Ok(answer.map(ConfigChanged::Coordinators))
            }
        }
    }

    async fn send<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        peers: &Peers,
        target: &Target,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
        limit: Duration,
    ) -> Result<Answered<Resp>, CallError> {
        let Some(condition) = &self.condition else {
            return peers.answered(target, endpoint, request, limit).await;
        };
        let path = PatchQuery { dry_run: self.dry_run }.path(endpoint);
        peers.conditional(target, endpoint, &path, condition.header(), request, limit).await
    }
}
