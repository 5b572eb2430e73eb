//! The large trial's results. A missed target is recorded and does not stop the trial.

use serde::Serialize;

use crate::table::Table;

#[derive(Default)]
pub(super) struct Results {
    pub(super) rows: Vec<Row>,
    /// The name of the cluster that is being tested.
    pub(super) cluster: &'static str,
    /// True if that cluster is etcd, whose figures have no targets.
    pub(super) is_reference: bool,
}

#[derive(Serialize)]
pub(super) struct Row {
    name: String,
    result: String,
    target: &'static str,
    met: Option<bool>,
}

impl Row {
    fn verdict(&self) -> String {
        match self.met {
            Some(true) => format!("{}: met", self.target),
            Some(false) => format!("{}: **missed**", self.target),
            None => "–".to_owned(),
        }
    }
}

impl Results {
    /// Records a figure that has no target.
    pub(super) fn note(&mut self, name: &str, result: String) {
        self.add(name, result, "", None);
    }

    pub(super) fn check(&mut self, name: &str, result: String, target: &'static str, met: bool) {
        self.add(name, result, target, Some(met));
    }

    /// Records a step's error, if any, as a missed target.
    pub(super) fn completed<T>(&mut self, name: &str, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.check(name, format!("{error:#}"), "completes", false)).ok()
    }

    pub(super) fn missed(&self) -> usize {
        self.rows.iter().filter(|row| row.met == Some(false)).count()
    }

    pub(super) fn table(&self) -> Table {
        let mut table = Table::new(["figure", "result", "target"]);
        for row in &self.rows {
            table.row([row.name.clone(), row.result.clone(), row.verdict()]);
        }
        table
    }

    fn add(&mut self, name: &str, result: String, target: &'static str, met: Option<bool>) {
        let met = met.filter(|_| !self.is_reference);
        let row = Row { name: format!("{}: {name}", self.cluster), result, target, met };
        eprintln!("bench: {} | {} | {}", row.name, row.result, row.verdict());
        self.rows.push(row);
    }
}
