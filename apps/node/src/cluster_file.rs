//! The cluster file: what a process must know to find its cluster. `plinth up` writes it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use plinth_api::Target;
pub use plinth_gateway::token_hash;
use plinth_system_config::backup::Fence;
use plinth_system_config::{
    Authentication, BOUNDARY_BYTES, MOST_SHARDS, Parameters, ShardMap, User, check_users,
};
use plinth_types::{ClusterId, Key, NodeId, ServiceKind, ServiceName, ServiceRef, Tag, UserName};
use serde::{Deserialize, Serialize, Serializer};

/// The coordinator's port with `--join`.
pub const COORDINATOR_PORT: u16 = 4400;

/// A coordinator and where it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorEntry {
    /// Which service.
    pub service: ServiceRef,
    /// `http://host:port`; the host is resolved at each connect.
    pub url: String,
}

impl FromStr for CoordinatorEntry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let form = || format!("{text:?} is not of the form coordinator-1@node-1=http://host:port");
        let (service, url) = text.split_once('=').ok_or_else(form)?;
        let service = service.parse().map_err(|error| format!("{}: {error}", form()))?;
        Ok(CoordinatorEntry { service, url: url.to_owned() })
    }
}

impl CoordinatorEntry {
    /// Returns the coordinator of a node with `--join`, which is addressed by the node's virtual host.
    #[must_use]
    pub fn of_joining_node(node: &NodeId) -> CoordinatorEntry {
        CoordinatorEntry {
            service: ServiceRef::new(ServiceName::new(ServiceKind::Coordinator, 1), node.clone()),
            url: format!("http://{}:{COORDINATOR_PORT}", node.virtual_host()),
        }
    }

    /// `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        Target::address(&self.url).address
    }
}

/// The cluster file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its coordinators: 1, 3 or 5.
    pub coordinators: Vec<CoordinatorEntry>,
    /// The nodes that must all be heard before the cluster may be taken for a new one.
    pub initial_nodes: Vec<NodeId>,
    /// The parameters of a new cluster, where they are not the default ones. Once it is founded, they
    /// are part of its configuration, and what stands here means nothing. A size that is not named is automatic.
    #[serde(default = "Parameters::of_new_cluster", skip_serializing_if = "is_default")]
    #[serde(serialize_with = "serialize_parameters")]
    pub parameters: Parameters,
    /// The backup that a new cluster restores. Like the parameters, it is ignored once the cluster is founded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<FromBackup>,
    /// The users of a new cluster, with the hashes of their tokens. They too are ignored once the cluster is founded.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<UserName, User>,
    /// True if a new cluster begins with authentication switched off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub open: bool,
    /// True if a service needs TLS or `--insecure` to listen beyond loopback. The files of 0.5.0 and earlier lack this,
    /// because their clusters may have clients that cannot use TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requires_tls: bool,
    /// The settings in the file that this release does not know. They are misspelt, or from a newer release.
    #[serde(skip)]
    pub unknown: Vec<String>,
}

/// The backup that a new cluster restores, or follows as a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FromBackup {
    /// The value of `--at`, by which a repeated command is recognized.
    pub at: Option<String>,
    /// The cluster's first fence, with the plan. Earlier releases stored a standby's as `standby_of`.
    #[serde(rename = "restore", alias = "standby_of")]
    pub fence: Fence,
    /// The shard boundaries that an operator had set in the original. The new cluster begins with them, and keeps them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub boundaries: BTreeSet<Key>,
    /// True if the backup has users. The cluster file's users are then ignored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_users: bool,
}

impl FromBackup {
    /// Returns true if the cluster is founded as a standby. It may have been promoted since.
    #[must_use]
    pub const fn is_standby(&self) -> bool {
        matches!(self.fence, Fence::Standby { .. })
    }

    /// Returns the first shards of the new cluster, if the original had manual boundaries.
    pub(crate) fn shards(&self) -> Option<ShardMap> {
        let starts = std::iter::once(Key::default()).chain(self.boundaries.iter().cloned());
        (!self.boundaries.is_empty())
            .then(|| ShardMap::of_users(starts.zip((1..).map(Tag)).collect()))
    }

    fn check(&self) -> anyhow::Result<()> {
        let is_valid =
            |key: &Key| !key.is_system() && (1..=BOUNDARY_BYTES).contains(&key.as_bytes().len());
        ensure!(
            self.boundaries.len() < MOST_SHARDS && self.boundaries.iter().all(is_valid),
            "from.boundaries must have fewer than {MOST_SHARDS} keys, each of 1 to {BOUNDARY_BYTES} bytes and not beginning with \\xff"
        );
        Ok(())
    }
}

fn is_default(parameters: &Parameters) -> bool {
    *parameters == Parameters::of_new_cluster()
}

/// Always names the two parameters whose absence means one value in a stored configuration, and another in this file.
fn serialize_parameters<S: Serializer>(
    parameters: &Parameters,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut fields = serde_json::to_value(parameters).map_err(serde::ser::Error::custom)?;
    fields["history_ms"] = parameters.history_ms.into();
    fields["majority_commit"] = parameters.majority_commit.into();
    fields.serialize(serializer)
}

impl ClusterFile {
    /// Returns the file of a new cluster with default settings.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        coordinators: Vec<CoordinatorEntry>,
        initial_nodes: Vec<NodeId>,
    ) -> ClusterFile {
        ClusterFile {
            cluster,
            coordinators,
            initial_nodes,
            parameters: Parameters::of_new_cluster(),
            from: None,
            users: BTreeMap::new(),
            open: false,
            requires_tls: true,
            unknown: Vec::new(),
        }
    }

    /// Returns the file of a cluster that these nodes found with `--join`. The first 1, 3 or 5 run the coordinators.
    #[must_use]
    pub fn of_joining_nodes(cluster: ClusterId, nodes: Vec<NodeId>) -> ClusterFile {
        let count = match nodes.len() {
            ..3 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        let coordinators = nodes.iter().take(count).map(CoordinatorEntry::of_joining_node);
        ClusterFile::new(cluster, coordinators.collect(), nodes)
    }

    /// Reads and checks a cluster file.
    ///
    /// # Errors
    /// It can't be read, or what it says can't be; the message says what to do.
    pub fn read(path: &Path) -> anyhow::Result<ClusterFile> {
        let shown = path.display();
        let text = plinth_runtime::read_user_text(path)
            .with_context(|| format!("the cluster file {shown} can't be read"))?;
        let file = ClusterFile::parse(&text)
            .with_context(|| format!("the cluster file {shown} is not valid"))?;
        file.check().with_context(|| format!("the cluster file {shown} can't be used"))?;
        Ok(file)
    }

    fn parse(text: &str) -> serde_json::Result<ClusterFile> {
        let mut unknown = Vec::new();
        let mut json = serde_json::Deserializer::from_str(text);
        let mut file: ClusterFile =
            serde_ignored::deserialize(&mut json, |path| unknown.push(path.to_string()))?;
        json.end()?;
        file.unknown = unknown;
        let written: serde_json::Value = serde_json::from_str(text)?;
        file.parameters.automate_unnamed_sizes(|name| written["parameters"].get(name).is_some());

        // Deserialization fills in the value of an older stored configuration, but this file describes a new cluster.
        if written["parameters"].get("history_ms").is_none() {
            file.parameters.history_ms = Parameters::of_new_cluster().history_ms;
        }
        if written["parameters"].get("majority_commit").is_none() {
            file.parameters.majority_commit = Parameters::of_new_cluster().majority_commit;
        }
        Ok(file)
    }

    /// Returns the users of the first epoch. A backup with users leaves none: they would replace the backup's at the end of
    /// the restore, and so bring back revoked tokens. Until then the cluster serves no data.
    pub(crate) fn first_users(&self) -> BTreeMap<UserName, User> {
        if self.restores_users() { BTreeMap::new() } else { self.users.clone() }
    }

    /// Returns the switch of the first epoch. The copy of a closed cluster is closed, even if the file says `open`.
    pub(crate) fn first_authentication(&self) -> Authentication {
        if self.open && !self.restores_users() {
            Authentication::Off
        } else {
            Authentication::default()
        }
    }

    fn restores_users(&self) -> bool {
        self.from.as_ref().is_some_and(|from| from.has_users)
    }

    /// Every coordinator as a target of calls.
    #[must_use]
    pub fn targets(&self) -> Vec<Target> {
        self.coordinators.iter().map(|entry| Target::address(&entry.url)).collect()
    }

    /// Returns true if `--join` created the file, which then names the coordinators by virtual hosts.
    #[must_use]
    pub fn has_virtual_hosts(&self) -> bool {
        self.coordinators.iter().any(|entry| NodeId::of_virtual_address(&entry.address()).is_some())
    }

    /// Where a coordinator answers, `host:port`.
    #[must_use]
    pub fn address_of(&self, service: &ServiceRef) -> Option<String> {
        let entry = self.coordinators.iter().find(|entry| entry.service == *service)?;
        Some(entry.address())
    }

    /// The file as a coordinator takes it.
    #[must_use]
    pub fn for_coordinator(&self) -> plinth_coordinator::ClusterFile {
        let address = |entry: &CoordinatorEntry| plinth_coordinator::CoordinatorAddress {
            service: entry.service.clone(),
            address: entry.address(),
        };
        plinth_coordinator::ClusterFile {
            cluster_id: self.cluster,
            coordinators: self.coordinators.iter().map(address).collect(),
            initial_nodes: self.initial_nodes.iter().cloned().collect(),
            from_backup: self.from.is_some(),
        }
    }

    /// Writes the file whole or not at all: a half-written one would never be read again.
    ///
    /// # Errors
    /// What it says can't be, or it can't be written.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        self.check().with_context(|| format!("{} would be invalid", path.display()))?;
        let text = serde_json::to_vec_pretty(self)?;
        let aside = path.with_extension("json.new");
        let write = || {
            let mut out = File::create(&aside)?;
            out.write_all(&text)?;
            out.write_all(b"\n")?;
            out.sync_all()?;
            std::fs::rename(&aside, path)
        };
        write().with_context(|| format!("{} can't be written", path.display()))
    }

    fn check(&self) -> anyhow::Result<()> {
        let count = self.coordinators.len();
        ensure!(
            matches!(count, 1 | 3 | 5),
            "it names {count} coordinators, and a cluster has 1, 3 or 5: add or remove some"
        );
        ensure!(!self.initial_nodes.is_empty(), "initial_nodes is empty: name every node");
        if let Some(problem) = self.parameters.problems().first() {
            bail!("parameters: {problem}");
        }
        self.from.iter().try_for_each(FromBackup::check)?;
        check_users(&self.users).context("users")?;
        ensure!(
            !self.open || self.users.is_empty(),
            "an open cluster does not check its users: leave out --open or --users-file"
        );
        let mut seen = BTreeSet::new();
        for entry in &self.coordinators {
            let service = &entry.service;
            ensure!(
                service.kind() == ServiceKind::Coordinator,
                "{service} is listed as a coordinator, so its name must be coordinator-<number>@<node>"
            );
            let address = entry.address();
            let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
            ensure!(
                matches!(port, Some(Ok(1..))),
                "{service} has the url {:?}, which is not of the form http://host:port",
                entry.url
            );
            ensure!(
                seen.insert(service.to_string()) && seen.insert(address),
                "{service} or its url is named twice: give each coordinator its own"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_settings_are_named() {
        let text = r#"{"cluster": "0123456789abcdef0123456789abcdef", "coordinators": [],
            "initial_nodes": [], "parameters": {"replicaton": 5, "logs": 4}, "zones": 1}"#;
        let file = ClusterFile::parse(text).unwrap();
        assert_eq!(file.unknown, ["parameters.replicaton", "zones"]);
        assert_eq!(file.parameters.logs, 4);
    }

    #[test]
    fn sizes_that_the_file_does_not_name_are_automatic() {
        let parameters = |more: &str| {
            let text = format!(
                r#"{{"cluster": "{}", "coordinators": [], "initial_nodes": []{more}}}"#,
                ClusterId(1)
            );
            let file = ClusterFile::parse(&text).unwrap();
            assert_eq!(ClusterFile::parse(&serde_json::to_string(&file).unwrap()).unwrap(), file);
            file.parameters
        };
        let new = Parameters::of_new_cluster;
        assert_eq!(parameters(""), new());
        for named in [r#"{"logs": 3}"#, r#"{"automatic_logs": 0}"#] {
            let fixed = Parameters { automatic_logs: 0, ..new() };
            assert_eq!(parameters(&format!(r#", "parameters": {named}"#)), fixed);
        }
        let five = Parameters { replication: 5, logs: 5, automatic_replication: 0, ..new() };
        assert_eq!(parameters(r#", "parameters": {"replication": 5}"#), five);
    }

    /// The stored configuration leaves out the values that an older cluster has, and a new one has others.
    #[test]
    fn parameters_with_the_values_of_an_older_cluster_are_kept() {
        let written = file(&[]);
        assert_eq!(written.parameters, Parameters::default());
        let read = ClusterFile::parse(&serde_json::to_string(&written).unwrap()).unwrap();
        assert_eq!(read.parameters, written.parameters);
    }

    fn file(coordinators: &[(&str, &str)]) -> ClusterFile {
        ClusterFile {
            coordinators: coordinators
                .iter()
                .map(|(service, url)| CoordinatorEntry {
                    service: service.parse().unwrap(),
                    url: (*url).to_owned(),
                })
                .collect(),
            initial_nodes: vec!["node-1".parse().unwrap()],
            parameters: Parameters::default(),
            ..ClusterFile::new(ClusterId(1), Vec::new(), Vec::new())
        }
    }

    #[test]
    fn the_files_users_apply_only_if_the_backup_has_none() {
        let stored =
            include_bytes!("../../../libs/system-config/tests/golden/config-level-11.json");
        let config: plinth_system_config::SystemConfig<ServiceRef> =
            plinth_system_config::decode_stored(stored).unwrap();
        let (fence, users) = (config.backups.fence.unwrap(), config.users);
        let mut cluster = ClusterFile { users: users.clone(), ..file(&[]) };
        assert!(!cluster.first_users().is_empty());

        for (has_users, expected) in [(false, users), (true, BTreeMap::new())] {
            let (fence, boundaries) = (fence.clone(), BTreeSet::new());
            cluster.from = Some(FromBackup { at: None, fence, boundaries, has_users });
            let read = ClusterFile::parse(&serde_json::to_string(&cluster).unwrap()).unwrap();
            assert_eq!(read.first_users(), expected);

            let open = ClusterFile { open: true, ..read };
            assert_eq!(open.first_authentication() == Authentication::Off, !open.restores_users());
        }
    }

    #[test]
    fn the_plan_of_a_standby_is_read_under_both_names() {
        let stored =
            include_bytes!("../../../libs/system-config/tests/golden/config-level-22.json");
        let config: plinth_system_config::SystemConfig<ServiceRef> =
            plinth_system_config::decode_stored(stored).unwrap();
        let fence = config.backups.fence.unwrap();
        let boundaries = BTreeSet::from([Key::from("m")]);
        let from = Some(FromBackup { at: None, fence, boundaries, has_users: true });
        let cluster = ClusterFile { from, ..file(&[]) };

        let written = serde_json::to_string(&cluster).unwrap();
        let earlier = written.replace(r#""restore":"#, r#""standby_of":"#);
        assert_ne!(written, earlier);
        for text in [written, earlier] {
            let read = ClusterFile::parse(&text).unwrap();
            assert_eq!(read.from, cluster.from);
            assert!(read.unknown.is_empty(), "{:?}", read.unknown);
        }
    }

    #[test]
    fn one_three_or_five_coordinators_each_with_an_address_of_its_own() {
        assert!(file(&[("coordinator-1@a", "http://a:1")]).check().is_ok());
        let two = file(&[("coordinator-1@a", "http://a:1"), ("coordinator-1@b", "http://b:1")]);
        assert!(two.check().unwrap_err().to_string().contains("names 2 coordinators"));
        for bad in [
            file(&[("coordinator-1@a", "http://a")]),
            file(&[("coordinator-1@a", "http://a:0")]),
            file(&[("storage-1@a", "http://a:1")]),
            file(&[
                ("coordinator-1@a", "http://a:1"),
                ("coordinator-1@b", "http://b:1"),
                ("coordinator-1@c", "http://b:1"),
            ]),
        ] {
            assert!(bad.check().is_err(), "{bad:?}");
        }
    }
}
