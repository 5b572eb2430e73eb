//! Prepares and sends the request of one row.
//!
//! Each row works in a folder of its own, so all rows can run at the same time. A request may use
//! these variables. The names of keys also exist in base64, such as `$key64`.
//!
//! | variable | value |
//! |---|---|
//! | `$dir`, `$end` | the folder, and a key after all of its keys |
//! | `$key`, `$new`, `$lock` | a key with the value `v`, an absent key, and the name of a lock |
//! | `$big` | a value beyond any grace of a quota, which is valid as text and as base64 |
//! | `$old`, `$cursor` | the version that wrote `$key`, and the cursor of a listing of the folder |
//! | `$lease`, `$id` | a lease of each API, which has one key in the folder |
//! | `$open`, `$reader`, `$writer` | a transaction that has done nothing, has read, or has written |
//! | `$recent` | a version from just before the condition |

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use plinth_test_simulation::harness::{Client, Reply};
use serde_json::{Value, json};

use super::table::Row;
use super::verdict;

/// The prefix of all folders.
pub(super) const TENANT_PREFIX: &str = "acme/";
const BIG_BYTES: usize = 12_000;
/// The variables whose values expire after 5 s.
const SHORT_LIVED: [&str; 4] = ["$open", "$reader", "$writer", "$recent"];

/// The response to a row's request.
pub(super) struct Outcome {
    /// A word of the table, which does not consider changes of keys yet.
    pub(super) verdict: String,
    pub(super) reply: Reply,
}

pub(super) struct Trial {
    pub(super) row: Row,
    folder: String,
    /// A name comes before any name that it begins with.
    variables: Vec<(String, String)>,
}

impl Trial {
    pub(super) fn new(row: Row) -> Trial {
        let folder = format!("{TENANT_PREFIX}{:03}/", row.line);
        let mut variables = vec![("$big".to_owned(), "A".repeat(BIG_BYTES))];

        let names = [("dir", ""), ("end", "z"), ("key", "key"), ("new", "new"), ("lock", "lock")];
        for (name, suffix) in names {
            let key = format!("{folder}{suffix}");
            variables.push((format!("${name}64"), STANDARD.encode(&key)));
            variables.push((format!("${name}"), key));
        }
        Trial { row, folder, variables }
    }

    /// Returns the mutations that fill the folder. A listing needs two keys to have a cursor.
    pub(super) fn first_keys(&self) -> [Value; 2] {
        let set = |name| json!({"set": {"key": format!("{}{name}", self.folder), "value": "v"}});
        ["key", "other"].map(set)
    }

    /// Returns true if the key of a listing is in the folder. A binary key is in base64.
    pub(super) fn has_key(&self, key: &Value) -> bool {
        let bytes = match key["b64"].as_str() {
            Some(encoded) => STANDARD.decode(encoded).expect("base64"),
            None => key.as_str().expect("a key").into(),
        };
        bytes.starts_with(self.folder.as_bytes())
    }

    pub(super) fn define(&mut self, name: &str, value: String) {
        self.variables.push((name.to_owned(), value));
    }

    /// Creates the leases, the cursor and the leader that the request needs.
    pub(super) async fn prepare(&mut self, tenant: &Client) {
        let etcd = tenant.etcd();
        if self.uses("$lease") {
            let lease = self.call(tenant, r#"POST /v1/leases {"ttl":"1h"}"#).await.field("lease");
            self.define("$lease", lease);
            self.call(tenant, "PUT /v1/keys/$dirleased?lease=$lease v").await.json();
        }
        if self.uses("$id") {
            let id = self.call(&etcd, r#"POST /v3/lease/grant {"TTL":3600}"#).await.field("ID");
            self.define("$id", id);
            let key = STANDARD.encode(format!("{}leased", self.folder));
            let put = json!({"key": key, "lease": "$id"});
            self.call(&etcd, &format!("POST /v3/kv/put {put}")).await.json();
        }

        if self.uses("$cursor") {
            let page = self.call(tenant, "GET /v1/keys?prefix=$dir&limit=1").await;
            self.define("$cursor", page.field("cursor"));
        }
        if self.row.has("led") {
            let won = self.call(&etcd, r#"POST /v3/election/campaign {"name":"$lock64"}"#).await;
            self.define("$leader", won.json()["leader"].to_string());
        }
        if self.row.has("again") {
            self.send(tenant, Duration::ZERO).await.reply.json();
        }
    }

    /// Returns true if the request must follow [`Trial::prepare_short_lived`] within 5 s.
    pub(super) fn is_short_lived(&self) -> bool {
        SHORT_LIVED.iter().any(|name| self.uses(name))
    }

    pub(super) async fn prepare_short_lived(&mut self, tenant: &Client) {
        if self.uses("$recent") {
            let version = self.call(tenant, "GET /v1/read_version").await.field("version");
            self.define("$recent", version);
        }

        let transactions = [
            ("$open", None),
            ("$reader", Some("GET /v1/transactions/$reader/keys?prefix=$dirother")),
            ("$writer", Some("PUT /v1/transactions/$writer/keys/$new $big")),
        ];
        for (name, first_step) in transactions {
            if !self.uses(name) {
                continue;
            }
            let begun = self.call(tenant, "POST /v1/transactions/begin").await;
            self.define(name, begun.field("transaction"));
            if let Some(step) = first_step {
                self.call(tenant, step).await.json();
            }
        }
    }

    /// Sends the row's request. A stream is read for up to `stream_time`.
    pub(super) async fn send(&self, caller: &Client, stream_time: Duration) -> Outcome {
        if self.row.request.starts_with("POST /v3/") {
            let reply = self.call(&caller.etcd().listening(stream_time), &self.row.request).await;
            return Outcome { verdict: verdict::of_etcd(&reply), reply };
        }

        let mut client = caller.clone();
        if self.row.has("stream") {
            client = client.listening(stream_time);
        }
        if self.row.has("once") {
            client = client.with("idempotency-key", &self.folder);
        }
        let reply = self.call(&client, &self.row.request).await;
        let verdict = verdict::of_http(&reply);

        // A step that was buffered despite its refusal would show only after a commit.
        if self.uses("$open") && verdict != verdict::SERVED {
            self.call(caller, "POST /v1/transactions/$open/commit").await;
        }
        Outcome { verdict, reply }
    }

    fn uses(&self, variable: &str) -> bool {
        self.row.request.contains(variable)
    }

    async fn call(&self, client: &Client, request: &str) -> Reply {
        let mut request = request.to_owned();
        for (name, value) in &self.variables {
            request = request.replace(name, value);
        }
        assert!(!request.contains('$'), "line {} has an unknown variable", self.row.line);
        client.send(&request).await
    }
}
