//! Passes on the sync times of the node's logs and storages, which are other processes, under etcd's names.
//!
//! Each series keeps its labels `service` and `node`. A sum would appear to restart whenever one service does.

use futures::future::join_all;
use plinth_api::Target;
use plinth_api::foreman::NodeReport;
use plinth_service::{Context, fetch_metrics};
use plinth_status::coordinators::ASK;
use plinth_types::ServiceKind;

/// Each of etcd's histograms, and the one of a log or storage that measures the same.
const HISTOGRAMS: [(&str, &str); 2] = [
    ("etcd_disk_wal_fsync_duration_seconds", "plinth_log_fsync_seconds"),
    ("etcd_disk_backend_commit_duration_seconds", "plinth_storage_flush_seconds"),
];

/// Returns the histograms in Prometheus' text format. A service that does not respond is left out.
pub(super) async fn collect(context: &Context, node: Option<&NodeReport>) -> String {
    let mut targets = Vec::new();
    for worker in node.map_or(&[][..], |node| &node.workers) {
        if let (ServiceKind::Log | ServiceKind::Storage, Some(pid)) =
            (worker.name.kind, &worker.pid)
        {
            targets.push(Target::from(pid));
        }
    }

    let scrapes = targets.iter().map(|target| fetch_metrics(context, target, "/metrics", ASK));
    let texts: Vec<String> = join_all(scrapes).await.into_iter().flatten().collect();
    translate(&texts)
}

/// Picks the samples of [`HISTOGRAMS`] from several services' metrics, and renames them.
fn translate(texts: &[String]) -> String {
    let mut lines = Vec::new();
    for (name, source) in HISTOGRAMS {
        lines.push(format!("# HELP {name} {source} of this node\n# TYPE {name} histogram\n"));

        let samples = texts.iter().flat_map(|text| text.lines());
        let samples = samples.filter_map(|line| line.strip_prefix(source)?.strip_prefix('_'));
        lines.extend(samples.map(|rest| format!("{name}_{rest}\n")));
    }
    lines.concat()
}

#[cfg(test)]
mod tests {
    use plinth_telemetry::Metrics;

    use super::*;

    fn rendered(service: &str, name: &str) -> String {
        let metrics = Metrics::new(&service.parse().unwrap()).unwrap();
        metrics.histogram(name, "Time", &[0.5]).unwrap().observe(0.75);
        metrics.counter("other_total", "Other").unwrap().inc();
        metrics.render()
    }

    #[test]
    fn the_series_of_all_services_form_one_family_for_each_histogram() {
        let text = translate(&[
            rendered("log-1@a", "log_fsync_seconds"),
            rendered("storage-1@a", "storage_flush_seconds"),
            rendered("log-2@a", "log_fsync_seconds"),
        ]);

        let outline: Vec<&str> =
            text.lines().filter(|it| it.starts_with("# TYPE") || it.contains("_sum{")).collect();
        let expected = [
            "# TYPE etcd_disk_wal_fsync_duration_seconds histogram",
            r#"etcd_disk_wal_fsync_duration_seconds_sum{node="a",service="log-1"} 0.75"#,
            r#"etcd_disk_wal_fsync_duration_seconds_sum{node="a",service="log-2"} 0.75"#,
            "# TYPE etcd_disk_backend_commit_duration_seconds histogram",
            r#"etcd_disk_backend_commit_duration_seconds_sum{node="a",service="storage-1"} 0.75"#,
        ];
        assert_eq!(outline, expected);
        assert!(text.contains(r#"_bucket{node="a",service="log-2",le="+Inf"} 1"#), "{text}");
        assert!(!text.contains("other"), "{text}");
    }
}
