//! The keys that a snapshot covers, and the caller for whom it is made.

use std::net::IpAddr;
use std::sync::Arc;

use plinth_access::owner::Owner;
use plinth_access::principal::Principal;
use plinth_access::sessions::is_session;
use plinth_access::tenant::Tenant;
use plinth_data::admission::Demand;
use plinth_data::copy::Copier;
use plinth_service::Failure;
use plinth_system_config::{ROOT_USER, user_of_etcd_name};
use plinth_types::Key;

use super::accounts::Saver;
use crate::call::Call;
use crate::error::Error;
use crate::gateway::EtcdGateway;

/// One snapshot.
pub(super) struct Job {
    pub(super) gateway: Arc<EtcdGateway>,
    pub(super) requester: Requester,
    /// Empty for a snapshot of the whole cluster.
    pub(super) prefix: Key,
}

pub(super) enum Requester {
    Etcd(Call),
    Http(Box<Exporter>),
}

/// An administrator who requests a snapshot through the HTTP API.
pub struct Exporter {
    /// The administrator, who is checked again at each step.
    pub principal: Principal,
    /// The request's bearer token, which may become a password in a whole cluster's snapshot.
    pub token: Option<Vec<u8>>,
    /// The password for the user `root` in the snapshot of a prefix.
    pub root_password: Option<String>,
    /// The client's address, by which the hashing of passwords is limited.
    pub address: IpAddr,
    /// True if keys that no replica can read are to be left out.
    pub skips_damaged: bool,
}

impl Job {
    pub(super) fn is_whole(&self) -> bool {
        self.prefix.as_bytes().is_empty()
    }

    pub(super) fn skips_damaged(&self) -> bool {
        matches!(&self.requester, Requester::Http(exporter) if exporter.skips_damaged)
    }

    /// A snapshot may take minutes, so each step checks the caller again.
    pub(super) async fn authorize(&self) -> Result<Copier<'_>, Error> {
        let engine = &self.gateway.engine;
        let admission = engine.admissions().admit(&Tenant::NONE, Demand::CONTINUATION).await?;
        let principal = match &self.requester {
            Requester::Etcd(call) => call.authenticate().await?,
            Requester::Http(exporter) => self.gateway.gatekeeper.refresh(&exporter.principal)?,
        };
        Ok(Copier::new(engine.scoped(admission, principal), &self.prefix)?)
    }

    pub(super) async fn saver(&self, principal: &Principal) -> Result<Saver, Failure> {
        let (token, address, certified) = match &self.requester {
            Requester::Etcd(call) => {
                let certificate = call.peer().certificate.as_ref();
                let user = certificate.and_then(|known| user_of_etcd_name(&known.name));
                (call.token(), call.peer().address.ip(), user)
            }
            Requester::Http(exporter) if !self.is_whole() => return self.new_root(exporter).await,
            Requester::Http(exporter) => (exporter.token.as_deref(), exporter.address, None),
        };

        let name = match principal.owner().map(|owner| owner.name) {
            Some(name) if name == Owner::ADMINISTRATOR.name => ROOT_USER.parse().ok(),
            Some(name) => name.parse().ok(),
            None => certified,
        };

        // Only a Plinth token lasts. Besides, bcrypt would read little more of a JWT than its public header.
        let token = token.filter(|token| {
            principal.owner().is_some() && !is_session(token) && !plinth_jwt::is_jwt(token)
        });
        let mut token_hash = None;
        if let Some(token) = token {
            let password = String::from_utf8_lossy(token).into_owned();
            token_hash = Some(self.gateway.gatekeeper.passwords().hash(address, password).await?);
        }
        Ok(Saver { name, token_hash, administers: principal.reads_system_keys() })
    }

    /// A tenant's file has neither the name nor the token of an administrator. Its `root` is a new user.
    async fn new_root(&self, exporter: &Exporter) -> Result<Saver, Failure> {
        let mut token_hash = None;
        if let Some(password) = exporter.root_password.clone().filter(|it| !it.is_empty()) {
            let passwords = self.gateway.gatekeeper.passwords();
            token_hash = Some(passwords.hash(exporter.address, password).await?);
        }
        Ok(Saver { name: ROOT_USER.parse().ok(), token_hash, administers: false })
    }
}
