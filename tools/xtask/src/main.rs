//! House tools.
//!
//! - `cargo xtask deps` checks that dependencies between the workspace's crates point the way that
//!   ARCHITECTURE.md says, that no files of a crate import each other, and that `make test` can reuse
//!   the build of `make up`.
//! - `cargo xtask openapi` writes each service's OpenAPI document into `openapi/`;
//!   `cargo xtask openapi --check` only compares.
//! - `cargo xtask docs` writes the manual's tables of parameters, metrics, findings and flags, and the benchmark's figures;
//!   `cargo xtask docs --check` only compares. Both read the flags from `plinth`, so build that first.
//! - `cargo xtask tidy` checks the house rules that no compiler checks.

mod cycles;
mod failures;
mod features;
mod links;
mod performance;
mod reference;
mod sources;
mod targets;
mod tidy;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand};

fn main() -> ExitCode {
    let task = std::env::args().nth(1).unwrap_or_default();
    let check = std::env::args().any(|argument| argument == "--check");
    let result = match task.as_str() {
        "deps" => dependencies(),
        "openapi" => openapi(check),
        "docs" => reference::generate(check)
            .and_then(|()| performance::generate(check))
            .and_then(|()| reference::flags::generate(check)),
        "tidy" => tidy::tidy(),
        _ => {
            eprintln!("usage: cargo xtask deps | openapi [--check] | docs [--check] | tidy");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask {task}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The libraries that a service may depend on.
const SERVICE_LIBRARIES: &[&str] = &[
    "plinth-types",
    "plinth-system-config",
    "plinth-api",
    "plinth-runtime",
    "plinth-store",
    "plinth-service",
    "plinth-telemetry",
    "plinth-client",
    "plinth-tls",
    "plinth-os",
];

/// The crates in `layers/`, lowest first. Each may depend only on those before it.
const LAYERS: &[&str] = &[
    "plinth-access",
    "plinth-data",
    "plinth-backup",
    "plinth-standby",
    "plinth-import",
    "plinth-follow",
    "plinth-status",
    "plinth-etcd-api",
    "plinth-http-api",
];

/// The layers that handle requests. They may reach keys only through the checks of `plinth-data`.
const API_LAYERS: &[&str] = &["plinth-etcd-api", "plinth-http-api"];

/// The formats that layers need, but the database does not.
const LAYER_FORMATS: &[&str] =
    &["plinth-jwt", "plinth-etcd", "plinth-etcd-snapshot", "plinth-grpc"];

/// Which crates of the workspace a crate may depend on, outside of its tests.
fn allowed(krate: &str) -> Option<Vec<&'static str>> {
    let lower_layers = match LAYERS.iter().position(|layer| *layer == krate) {
        Some(position) => &LAYERS[..position],
        None if krate == "plinth-gateway" => LAYERS,
        None => return allowed_without_layers(krate).map(<[&str]>::to_vec),
    };

    let mut crates = [SERVICE_LIBRARIES, LAYER_FORMATS, lower_layers].concat();
    if API_LAYERS.contains(&krate) {
        crates.retain(|name| *name != "plinth-client");
    }
    Some(crates)
}

/// As [`allowed`], for a crate that is neither a layer nor the gateway.
fn allowed_without_layers(krate: &str) -> Option<&'static [&'static str]> {
    Some(match krate {
        "plinth-types" | "plinth-os" | "plinth-grpc" | "plinth-jaeger-ui" => &[],
        "plinth-test-launcher" => &["plinth-types", "plinth-api", "plinth-tls"],
        "plinth-journal" => &["plinth-os"],
        "plinth-system-config" | "plinth-runtime" | "plinth-etcd" => &["plinth-types"],
        "plinth-telemetry" => &["plinth-types", "plinth-tls"],
        "plinth-tls" => &["plinth-runtime"],
        "plinth-api" | "plinth-jwt" => &["plinth-types", "plinth-system-config"],
        "plinth-store" => &["plinth-types", "plinth-runtime", "plinth-journal"],
        "plinth-store-rocksdb" => &["plinth-store", "plinth-journal", "plinth-os"],
        "plinth-simulation" => &["plinth-types", "plinth-runtime", "plinth-store"],
        "plinth-service" => &[
            "plinth-types",
            "plinth-system-config",
            "plinth-api",
            "plinth-runtime",
            "plinth-store",
            "plinth-telemetry",
        ],
        "plinth-expiry" => {
            &["plinth-types", "plinth-system-config", "plinth-api", "plinth-runtime"]
        }
        "plinth-client" => &[
            "plinth-expiry",
            "plinth-types",
            "plinth-system-config",
            "plinth-api",
            "plinth-runtime",
            "plinth-service",
            "plinth-telemetry",
        ],
        "plinth-trace-store" => &[
            "plinth-types",
            "plinth-runtime",
            "plinth-service",
            "plinth-telemetry",
            "plinth-jaeger-ui",
        ],
        "plinth-load" => {
            &["plinth-types", "plinth-api", "plinth-runtime", "plinth-client", "plinth-os"]
        }
        "plinth-etcd-snapshot" => &["plinth-etcd"],
        "plinth-dump" => &["plinth-types", "plinth-api"],
        "plinth-examples" => &["plinth-client"],
        "plinth-bench" => &[
            "plinth-types",
            "plinth-api",
            "plinth-runtime",
            "plinth-grpc",
            "plinth-test-launcher",
            "plinth-etcd",
            "plinth-load",
            "plinth-tls",
        ],
        "plinth" | "plinth-node" | "xtask" => return None,
        test if test.starts_with("plinth-test-") => return None,
        _service => SERVICE_LIBRARIES,
    })
}

fn dependencies() -> anyhow::Result<()> {
    let metadata = MetadataCommand::new().no_deps().exec()?;
    let members: BTreeMap<&str, _> =
        metadata.packages.iter().map(|package| (package.name.as_str(), package)).collect();
    let mut wrong = Vec::new();
    for (name, package) in &members {
        let Some(allowed) = allowed(name) else { continue };
        for dependency in &package.dependencies {
            let inside = members.contains_key(dependency.name.as_str());
            let normal = dependency.kind != DependencyKind::Development;
            if inside && normal && !allowed.contains(&dependency.name.as_str()) {
                wrong.push(format!("{name} may not depend on {}", dependency.name));
            }
            if dependency.name == "rocksdb" && *name != "plinth-store-rocksdb" {
                wrong.push(format!("{name} may not depend on rocksdb: libs/store is the seam"));
            }
        }
    }
    wrong.extend(import_cycles(&metadata)?);
    wrong.extend(features::check()?);
    anyhow::ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!("dependency directions: {} crates, as they should be", members.len());
    Ok(())
}

/// Returns a message for each import cycle in a library or program, except those below `tests/`.
fn import_cycles(metadata: &Metadata) -> anyhow::Result<Vec<String>> {
    let repository = metadata.workspace_root.as_std_path();
    let read = |file: &Path| std::fs::read_to_string(repository.join(file));

    let mut messages = Vec::new();
    for target in metadata.packages.iter().flat_map(|package| &package.targets) {
        let root = target.src_path.as_std_path().strip_prefix(repository)?;
        if (target.is_lib() || target.is_bin()) && !root.starts_with("tests") {
            messages.extend(cycles::check(root, &read)?);
        }
    }
    Ok(messages)
}

/// Every service's document and that for applications, as they stand in `openapi/`.
fn documents() -> BTreeMap<&'static str, String> {
    [
        ("coordinator", plinth_coordinator::openapi()),
        ("director", plinth_director::openapi()),
        ("foreman", plinth_foreman::openapi()),
        ("sequencer", plinth_sequencer::openapi()),
        ("commit-proxy", plinth_commit_proxy::openapi()),
        ("resolver", plinth_resolver::openapi()),
        ("log", plinth_log::openapi()),
        ("storage", plinth_storage::openapi()),
        ("gateway", plinth_gateway::openapi()),
    ]
    .into_iter()
    .map(|(service, document)| (service, plinth_service::document_text(&document)))
    .chain([("application", plinth_gateway::application_document())])
    .collect()
}

fn openapi(check: bool) -> anyhow::Result<()> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../openapi");
    let mut stale = Vec::new();
    for (service, document) in documents() {
        let path = directory.join(format!("{service}.json"));
        if check {
            let committed = std::fs::read_to_string(&path).unwrap_or_default();
            if committed != document {
                stale.push(service);
            }
        } else {
            std::fs::create_dir_all(&directory)?;
            std::fs::write(&path, document).with_context(|| path.display().to_string())?;
        }
    }
    anyhow::ensure!(
        stale.is_empty(),
        "openapi/ differs from the code for {}: run `cargo xtask openapi`",
        stale.join(", ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_committed_openapi_documents_are_the_codes() {
        super::openapi(true).expect("up to date");
    }

    #[test]
    fn dependencies_point_the_right_way() {
        super::dependencies().expect("directions");
    }

    #[test]
    fn no_service_may_depend_on_another() {
        let allowed = super::allowed("plinth-director").expect("a service");
        assert!(!allowed.contains(&"plinth-log"));
    }

    fn may_use(krate: &str, dependency: &str) -> bool {
        super::allowed(krate).expect("a restricted crate").contains(&dependency)
    }

    #[test]
    fn a_layer_may_depend_only_on_those_before_it() {
        assert!(may_use("plinth-data", "plinth-access"));
        assert!(may_use("plinth-http-api", "plinth-etcd-api"));

        assert!(!may_use("plinth-access", "plinth-data"));
        assert!(!may_use("plinth-backup", "plinth-standby"));
        assert!(!may_use("plinth-etcd-api", "plinth-http-api"));
        assert!(!may_use("plinth-http-api", "plinth-gateway"));
    }

    #[test]
    fn only_the_gateway_among_the_services_may_depend_on_layers_and_their_formats() {
        for dependency in [super::LAYERS, super::LAYER_FORMATS].concat() {
            assert!(may_use("plinth-gateway", dependency), "{dependency}");
            for krate in ["plinth-director", "plinth-storage", "plinth-client"] {
                assert!(!may_use(krate, dependency), "{krate} may use {dependency}");
            }
        }
    }

    #[test]
    fn the_apis_may_not_depend_on_the_client() {
        assert!(may_use("plinth-data", "plinth-client"));
        assert!(!may_use("plinth-etcd-api", "plinth-client"));
        assert!(!may_use("plinth-http-api", "plinth-client"));
    }
}
