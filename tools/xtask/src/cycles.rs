//! Finds files of one crate that import each other, directly or through others.
//!
//! Cargo refuses a cycle between crates, but the compiler accepts one between modules, and a reader
//! then has no file to begin with. A file imports another if it names an item that the other
//! defines, by whatever path. `mod x;` and a re-export therefore import nothing, and neither does a
//! call of a method.
//!
//! A submodule is a part of its parent, so it may use the items of the modules that contain it:
//! `driver/pulls.rs` can extend the `Driver` of `driver.rs`, which calls it. Every other import
//! counts, including those of a parent from its children.

mod modules;
mod resolve;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use petgraph::algo::{astar, tarjan_scc};
use petgraph::graph::{DiGraph, NodeIndex};

use self::modules::{Module, ReadFile, read_crate};
use self::resolve::{Target, resolve};

/// Files, and the names that each takes from another.
type Imports<'a> = DiGraph<&'a Path, BTreeSet<String>>;

/// Returns a message for each group of files that import each other, in the crate that begins in
/// the file `root`.
pub(crate) fn check(root: &Path, read: ReadFile<'_>) -> anyhow::Result<Vec<String>> {
    let modules = read_crate(root, read)?;
    let imports = imports(&modules);

    let mut messages = Vec::new();
    for group in tarjan_scc(&imports) {
        if let Some(cycle) = shortest_cycle(&imports, &group) {
            messages.push(describe(&imports, &cycle, group.len()));
        }
    }
    messages.sort();
    Ok(messages)
}

fn imports(modules: &[Module]) -> Imports<'_> {
    let mut graph = Imports::new();
    let mut nodes = BTreeMap::new();
    for module in modules {
        nodes.entry(&module.file).or_insert_with(|| graph.add_node(&module.file));
    }

    for (index, importer) in modules.iter().enumerate() {
        let containers = std::iter::successors(Some(index), |&inner| modules[inner].parent);
        let own_files: Vec<_> = containers.map(|container| &modules[container].file).collect();

        for path in &importer.mentions {
            if let Some(Target::Item { module, name }) = resolve(modules, index, path)
                && !own_files.contains(&&modules[module].file)
            {
                let from = nodes[&importer.file];
                let to = nodes[&modules[module].file];
                let known = graph.find_edge(from, to);
                let edge = known.unwrap_or_else(|| graph.add_edge(from, to, BTreeSet::new()));
                graph[edge].insert(name);
            }
        }
    }
    graph
}

/// Returns the files of the shortest cycle in a strongly connected group, with the first one
/// repeated at the end. A group of one file has none.
fn shortest_cycle(imports: &Imports<'_>, group: &[NodeIndex]) -> Option<Vec<NodeIndex>> {
    let mut cycles = Vec::new();
    for &first in group {
        for second in imports.neighbors(first).filter(|file| group.contains(file)) {
            let (_, way_back) = astar(imports, second, |file| file == first, |_| 1, |_| 0)?;
            cycles.push([vec![first], way_back].concat());
        }
    }
    cycles.into_iter().min_by_key(|cycle| (cycle.len(), cycle.clone()))
}

fn describe(imports: &Imports<'_>, cycle: &[NodeIndex], file_count: usize) -> String {
    let mut lines = vec![format!(
        "{file_count} files import each other; move the shared items below their users. \
         The shortest cycle is:"
    )];
    for &[from, to] in cycle.array_windows() {
        let edges = imports.edges_connecting(from, to);
        let names: Vec<&str> = edges.flat_map(|edge| edge.weight()).map(String::as_str).collect();
        let names = names.join(", ");
        lines.push(format!("  {} -> {}: {names}", imports[from].display(), imports[to].display()));
    }
    lines.join("\n")
}
