//! The columns of the table, and how an administrator brings each about.

use std::time::Duration;

use plinth_test_simulation::harness::{Client, Testbed};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::table::Row;
use super::trial::{TENANT_PREFIX, Trial};

/// Adds a key with each repetition. The offset is the length of a folder's name.
const GROWING_WRITE: &str = r#"POST /v1/transactions {"mutations":[{"set_versionstamped_key":{"key":"$dir..........","value":"$big","offset":9}}]}"#;
/// Compact needs a write grant on this key.
const COMPACTION_KEY: &str = "compact_rev_key";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Condition {
    /// Nothing is in the way, which shows that each request is well-formed.
    Control,
    /// The user has lost the grants for its keys, and keeps those for another prefix.
    Grant,
    /// The user's keys exceed its quota.
    Quota,
    /// The user has sent so many bytes that a request would wait for half a minute.
    Rate,
    /// The user's history has just begun, because it was granted keys of a removed user.
    History,
    /// A whole etcd is being imported.
    Import,
    /// The user's prefix is being imported.
    Prefix,
    /// The cluster has become a standby.
    Standby,
    /// The cluster is read-only.
    ReadOnly,
}

/// The senders of the table's requests.
pub(super) struct Callers {
    /// The user `acme`.
    pub(super) tenant: Client,
    /// The user `operator`, who administers the cluster and can have limits.
    pub(super) operator: Client,
}

impl Callers {
    pub(super) async fn add(bed: &Testbed) -> Callers {
        let operator = bed.add_user("operator", "", &["administer"]).await;

        // A quota applies from the start, so that served writes take the path that charges it.
        let grants = [revocable_grants(), all_grants("other/")].concat();
        let user = json!({"name": "acme", "grants": grants, "storage_bytes": 100_000_000});
        let token = bed.service.until(200, &format!("POST /v1/users {user}")).await.field("token");
        let tenant = bed.anonymous.with("authorization", &format!("Bearer {token}"));
        tenant.until_served().await;

        Callers { tenant, operator }
    }
}

fn all_grants(prefix: &str) -> Vec<Value> {
    let grant = |permission| json!({"permission": permission, "prefix": prefix});
    ["read", "write", "watch"].map(grant).into()
}

/// Returns the grants that the table's requests need.
fn revocable_grants() -> Vec<Value> {
    let mut grants = all_grants(TENANT_PREFIX);
    grants.push(json!({"permission": "write", "prefix": COMPACTION_KEY}));
    grants
}

impl Condition {
    pub(super) fn column(self) -> &'static str {
        match self {
            Condition::Control => "control",
            Condition::Grant => "grant",
            Condition::Quota => "quota",
            Condition::Rate => "rate",
            Condition::History => "history",
            Condition::Import => "import",
            Condition::Prefix => "prefix",
            Condition::Standby => "standby",
            Condition::ReadOnly => "readonly",
        }
    }

    pub(super) fn caller<'a>(self, row: &Row, callers: &'a Callers) -> &'a Client {
        if row.has("root") && self != Condition::Grant {
            &callers.operator
        } else {
            &callers.tenant
        }
    }

    /// Returns how long a stream is read. Those of etcd's API retry passing errors for 15 s.
    pub(super) fn stream_time(self) -> Duration {
        match self {
            Condition::Rate | Condition::Import => Duration::from_secs(19),
            _ => Duration::from_secs(3),
        }
    }

    /// Takes the steps that do not affect the user's reads yet, except that an import needs empty folders.
    pub(super) async fn prepare(self, admin: &Client) {
        match self {
            Condition::History => {
                let user = json!({"name": "former", "grants": all_grants("former/")});
                admin.until(200, &format!("POST /v1/users {user}")).await;
                admin.until(200, "DELETE /v1/users/former").await;
            }
            Condition::Import | Condition::Prefix => {
                admin.until(200, &format!("DELETE /v1/keys?prefix={TENANT_PREFIX}")).await;
            }
            Condition::Standby => {
                let backup = json!({"location": {"url": "s3://backup"}, "no_encryption": true});
                admin.until(200, &format!("PUT /v1/backup {backup}")).await;
            }
            // This takes a recovery, which would end the open transactions before their requests show anything.
            Condition::ReadOnly => drop(admin.until(200, "PUT /v1/read_only").await),
            Condition::Control | Condition::Grant | Condition::Quota | Condition::Rate => {}
        }
    }

    /// Brings the condition about. The user may notice it well before this returns.
    pub(super) async fn begin(self, admin: &Client, callers: &Callers) {
        let amend = async |user: &str, change: Value| {
            admin.until(200, &format!("PATCH /v1/users/{user} {change}")).await;
        };
        let import = async |prefix: Option<&str>| {
            let request = json!({"id": "rules", "revision": "9", "prefix": prefix});
            admin.until(200, &format!("POST /v1/import {request}")).await;
        };

        match self {
            Condition::Control | Condition::ReadOnly => {}
            Condition::Grant => amend("acme", json!({"revoke": revocable_grants()})).await,
            Condition::Quota => amend("acme", json!({"storage_bytes": 1_000})).await,
            Condition::Rate => {
                amend("acme", json!({"bytes_per_second": 100})).await;
                amend("operator", json!({"bytes_per_second": 100})).await;
                self.until_noticed(&callers.operator, "").await;
            }
            Condition::History => amend("acme", json!({"grant": all_grants("former/")})).await,
            Condition::Import => import(None).await,
            Condition::Prefix => import(Some(TENANT_PREFIX)).await,
            Condition::Standby => {
                // A fenced primary is a standby that needs no second cluster.
                admin.until(200, "POST /v1/standby/demote?fence=true").await;
                admin.until(200, "GET /v1/keys?prefix=other/&consistency=stale").await;
            }
        }
    }

    /// Repeats one request until the condition refuses it. That also uses up a quota or a rate.
    pub(super) async fn until_noticed(self, caller: &Client, old_version: &str) {
        let (request, expected) = match self {
            Condition::Control => return,
            Condition::Grant => ("GET /v1/keys/$key", "denied"),
            Condition::Quota => (GROWING_WRITE, "full"),
            Condition::Rate => (GROWING_WRITE, "limited"),
            Condition::History => ("GET /v1/keys/$key?at=$old", "gone"),
            Condition::Import | Condition::Prefix => ("GET /v1/keys/$key", "fenced"),
            Condition::Standby => ("GET /v1/keys/$key", "standby"),
            Condition::ReadOnly => (GROWING_WRITE, "frozen"),
        };
        let mut probe = Trial::new(Row { request: request.to_owned(), ..Row::default() });
        probe.define("$old", old_version.to_owned());

        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let outcome = probe.send(caller, Duration::ZERO).await;
            if outcome.verdict == expected {
                return;
            }
            assert!(Instant::now() < deadline, "{request} is not {expected}: {:?}", outcome.reply);
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Ends a condition that hides the keys even from the administrator.
    pub(super) async fn end(self, admin: &Client) {
        if matches!(self, Condition::Import | Condition::Prefix) {
            admin.until(200, r#"POST /v1/import/finish {"id":"rules","revision":"9"}"#).await;
        }
    }
}
