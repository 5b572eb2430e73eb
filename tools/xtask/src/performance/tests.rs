use serde_json::{Value, json};

use super::format::{measured, ratio};
use super::results::Results;
use super::{blocks, charts, fill, generate};

fn systems(etcd: Value, plinth: Value) -> Value {
    json!({ "etcd": etcd, "plinth-per-service": plinth, "plinth-per-node": plinth })
}

/// Returns made-up trials of the faults that the README quotes, and of an overload.
fn trials() -> Vec<Value> {
    let trial = |name: &str, system: &str, pause: f64| {
        json!({
            "name": name, "description": format!("a {name}"), "system": system, "pause": pause, "put_p50": 0.004,
            "failed": 1, "goodput": (name == "overload").then_some(pause), "violations": [],
        })
    };
    let names = ["kill-director", "freeze-director", "kill-leader", "freeze-leader", "overload"];
    let runs = names.map(|name| {
        [trial(name, "plinth", 0.2), trial(name, "etcd", 1.2), trial(name, "plinth", 0.4)]
    });
    runs.concat()
}

fn window(scale: u32, has_lists: bool) -> Value {
    json!({
        "seconds": 60, "per_second": 100 * scale, "cpu_us": 20 * scale, "written_per_byte": null, "update_p99_ms": 3,
        "event_p99_ms": 4, "list_ms": has_lists.then_some(50 / scale), "longest_pause_ms": 6,
        "errors": { "timeout": 7, "connection": 1 }, "wrong": {}, "is_valid": !has_lists,
    })
}

/// Returns a made-up comparison in which Plinth has twice etcd's rate and twice its cost, with a process per service.
fn kubernetes() -> Value {
    let runs = |scale: u32| {
        let [alone, beside] = [false, true].map(|has_lists| window(scale, has_lists));
        json!([{ "saturated": alone, "saturated_with_lists": beside, "fixed": alone, "fixed_with_lists": beside }])
    };
    json!({
        "retention_seconds": 60, "fixed_rate": 10, "clients": 256, "nodes": 5, "pods": 6,
        "etcd": runs(1), "plinth-per-service": runs(2),
    })
}

/// Returns a made-up large trial, in which etcd's defragmentation fails.
fn large() -> Value {
    let [small, large] = [[1, 1, 1], [4, 2, 3]].map(|it| it.map(|scale| window(scale, false)));
    let half = |steps: Value| {
        json!({
            "small_pods": 10, "pods": 2_000, "pod_bytes": 1_000_000, "fixed_rate": 10, "memory_mib": 64,
            "seconds": 180, "small": small, "large": large, "fill_seconds": 9, "disk_mib": [1024, 2048, 2150],
            "peak_memory_mib": 33, "oom_kills": 0, "steps": steps,
        })
    };
    let mut wrong = window(1, false);
    wrong["wrong"] = json!({ "a lie": 2 });
    json!({
        "etcd": half(json!({ "defragmentation": { "seconds": null } })),
        "plinth": half(json!({ "restart": { "seconds": 12, "window": wrong, "api_server_serves": true } })),
    })
}

/// Returns made-up runs of the tenants, in which only Plinth has a quota, and only etcd has errors.
fn tenants() -> Value {
    let phase = |p99_ms: u32, errors: Value| {
        json!({
            "updates": { "p99_ms": p99_ms }, "events": { "p99_ms": 2 * p99_ms }, "errors": errors, "lost_watches": {},
            "generator": { "lateness": { "p99_ms": 3 } },
        })
    };
    let etcd = [100, 300, 200].map(|p99_ms| {
        json!({ "flood": phase(p99_ms, json!({})), "deletion": phase(1, json!({ "a": 1, "b": 2 })) })
    });
    let calm = phase(5, json!({}));
    let plinth = json!({ "flood": calm, "quota": calm, "deletion": calm });
    json!({ "imitated_tenants": 7, "seconds": 20, "systems": { "etcd": etcd, "plinth": vec![plinth; 3] } })
}

/// Returns made-up results, in which Plinth wins the reads and loses the writes.
fn synthetic() -> Value {
    let rate =
        |rate: u32| json!({ "per_second": rate, "p99_ms": 1, "cpu_us": 2, "is_valid": true });
    let load = |name: &str, plinth: u32| {
        let systems = systems(
            json!([rate(1_000)]),
            [plinth * 2, plinth / 2, plinth].map(rate).into_iter().collect(),
        );
        json!({ "operation": name, "clients": 64, "systems": systems })
    };
    let cost = |cost: u32| json!([{ "cost_us": cost, "is_valid": true }]);
    let case = |size: u32, plinth: u32| {
        let (etcd, plinth) = (cost(4), cost(plinth));
        json!({ "name": "juggle N keys", "size": size, "etcd": etcd, "plinth": plinth })
    };
    let usage = json!([{ "cpu_ms_per_second": 1, "memory_mib": 2 }]);
    let group = json!({ "description": "Juggling.", "rows": [case(10, 2), case(1_000, 32)] });
    let kinds = json!([{
        "killed": "plinth: log", "median_ms": 22, "all_ms": [99, 22, 21], "failed_commits": { "a": 1, "b": 2 },
    }]);

    json!({
        "build": { "version": "plinth 0.0.0", "is_release": false, "description": "made up" },
        "etcd_version": "etcd 0.0.0",
        "machine": {
            "date": "1970-01-01", "cores": 7, "processor": "Abacus", "memory_mib": 1024,
            "syncs_per_second": 1, "load_average": "0",
        },
        "settings": {
            "keys": 1_234_567, "seconds": 1, "warm_up_seconds": 1, "runs": 3, "kills": 3,
            "memory_gib": 1,
        },
        "headline": [load("get", 2_000), load("range", 3_000), load("put", 500)],
        "kubernetes": kubernetes(),
        "large": { "kubernetes": large() },
        "tenants": tenants(),
        "patterns": { "seconds": 1, "is_quick": false, "is_complete": true, "groups": [group] },
        "failures": { "commits_per_second": 1, "kinds": kinds },
        "starts": { "starts": [] },
        "idle": { "seconds": 1, "systems": systems(usage.clone(), usage) },
        "capacity": {
            "gigabytes": 1, "value_bytes": 2_000,
            "runs": [{ "megabytes_per_second": 3, "peak_memory_mib": 4, "recoveries": 5, "retries": 6 }],
        },
        "imperfect": { "has_default_lengths": true, "rows": trials() },
    })
}

fn parse(file: &Value) -> anyhow::Result<Results> {
    Results::select(&[("only".to_owned(), file.clone())].into())
}

#[test]
fn the_pages_match_the_committed_results() {
    generate(true).expect("up to date");
}

#[test]
fn blocks_and_charts_show_wins_losses_and_invalid_figures() {
    let mut file = synthetic();
    file["headline"][2]["systems"]["plinth-per-node"][0]["is_valid"] = json!(false);
    file["headline"][2]["systems"]["etcd"][0]["p99_ms"] = Value::Null;
    file["imperfect"]["rows"][0]["violations"] = json!(["a lost put"]);
    let results = parse(&file).expect("complete");

    for (name, expected) in [
        ("conditions", "idle cost | 1970-01-01 | not that of `make release`: made up | 7 cores"),
        (
            "rates-summary",
            "64 clients, Plinth reads at 2.0 to 3.0 times etcd's rate and writes at 0.5 times",
        ),
        ("rates-short", "| get | 64 | 1,000 | 2,000 (1,000–4,000) | 2.0 |"),
        ("rates", "| 500 (250–1,000) † | **0.5** |\n\n† A request failed"),
        ("latencies", "| put | 64 | – | 1.0 | 1.0 † |"),
        ("rates-short", "API servers | 256 | 100 | 200 | 2.0 |"),
        ("kubernetes", "| figure | etcd | a process per service | ratio |\n"),
        (
            "kubernetes",
            "| requests per second | 100 | 200 | 2.0 |\n| CPU time per request, µs | 20 | 40 | **2.0** |\n| p99",
        ),
        (
            "kubernetes",
            "| a full list, ms | 50 † | 25 † | 0.5 |\n| *The fixed rate* |  |  |  |\n| CPU",
        ),
        ("large-kubernetes", "| *2,000 pods, 2.0 GB* |  |  |\n| creating them, s | 9.0 | 9.0 |"),
        (
            "large-kubernetes",
            "| 180 | 180 |\n| requests per second | 300 (200–400) | 300 (200–400) |",
        ),
        ("large-kubernetes", "GiB | 1.0, 2.0, 2.1 | 1.0, 2.0, 2.1 |"),
        ("large-kubernetes", "| time, s | **did not complete** | – |\n| *A node is killed"),
        (
            "large-kubernetes",
            "| – | 8, and **2 missed events or wrong results** |\n| kube-apiserver serves afterwards | – | yes |\n\n",
        ),
        ("tenants", "| floods writes | 200 (100–300) | 5.0 | 400 (200–600) | 10 | 3.0 | 3.0 |"),
        ("tenants", "| writes beyond its quota | – | 5.0 | – | 10 |"),
        ("tenants", "0 failed requests and 0 lost watches on Plinth, and 9 and 0 on etcd."),
        ("tenants-summary", "of 7 others is 5.0 ms, against 200 (100–300) ms on etcd."),
        ("patterns-summary", "1 of 2 cases, at worst 8.0 times as much (juggle 1,000 keys)"),
        ("patterns-summary", "mean of the ratios is 2.0."),
        ("patterns", "| juggle 1,000 keys | 4.0 | 32 | **8.0** |"),
        ("failures-summary", "freezes, for 0.3 s. The same faults of etcd's leader take 1.2 s"),
        ("imperfect", "| a kill-leader | 300 (200–400) | 1,200 | 4.0 | 4.0 | 2, 1 |"),
        ("imperfect", "completes 30 (20–40) % of its capacity in time, and etcd 120 %"),
        ("imperfect", "broke the ledger in the row kill-director"),
        ("failures", "| Plinth: log | 22 (21–99) | 3 |"),
        ("kubernetes-summary", "serves 2.0 times etcd's rate, with 2.0 times its CPU time"),
        ("large-summary", "on 2.0 GB of pods for 3.0 minutes, with 24 failed calls."),
        ("idle", "| etcd | 1.0 | 2.0 |"),
        ("imperfect", "Measured on 1970-01-01 with disks in memory"),
        ("commands", "=headline BENCH_RUNS=3 BENCH_KEYS=1234567 BENCH_SECONDS=1 make bench\n"),
        ("commands", "BENCH_SCENARIOS=kill-director,freeze-director,kill-leader,"),
        ("capacity", "| 1 GB in values of 2 kB | 1 GiB | 4.0 MiB | 3.0 MB/s | 5 | 6 |"),
    ] {
        let block = blocks::render(name, &results).expect("a block");
        assert!(block.contains(expected), "{name}: {block}");
    }

    // The puts' bar has a sixth of the full length, and the colour of a loss.
    assert!(charts::rates(&results).contains("width='63.3' height='16' fill='#e69f00'"));
}

#[test]
fn each_part_comes_from_the_last_file_that_has_it() {
    let mut old = synthetic();
    old["kubernetes"] = json!("the results of another load");
    let mut new = synthetic();
    new["machine"]["date"] = json!("1980-01-01");
    new["settings"]["kills"] = json!(1);
    new["large"]["kubernetes"].as_object_mut().expect("halves").remove("etcd");
    new.as_object_mut()
        .expect("parts")
        .retain(|name, _| !["failures", "starts"].contains(&&**name));
    let mut files = [("1".to_owned(), old), ("2".to_owned(), new)].into();
    let results = Results::select(&files).expect("complete");

    for (name, expected) in [
        (
            "kubernetes",
            "\nMeasured on 1980-01-01 with data on disk: a development build of Plinth, beside etcd 0.0.0.",
        ),
        ("failures", "\nMeasured on 1970-01-01"),
        ("idle", "|\n\nMeasured on 1980-01-01"),
        (
            "large-kubernetes",
            "on 1970-01-01 with data on disk, and a development build of Plinth on 1980-01-01",
        ),
        ("conditions", "| large Kubernetes on etcd, failures, starts | 1970-01-01 |"),
    ] {
        let block = blocks::render(name, &results).expect("a block");
        assert!(block.contains(expected), "{name}: {block}");
    }

    files.get_mut("2").expect("the file")["large"]["kubernetes"]["plinth"]["large"][1]["cpu_us"] =
        Value::Null;
    let results = Results::select(&files).expect("complete");
    let block = blocks::render("large-kubernetes", &results).expect("a block");
    assert!(block.contains("| CPU time per request, µs | 60 (40–80) | – |"), "{block}");

    files.get_mut("2").expect("the file")["large"]["kubernetes"]["plinth"]["pods"] = json!(1);
    let results = Results::select(&files).expect("complete");
    assert!(blocks::render("large-kubernetes", &results).is_err());

    files.get_mut("2").expect("the file")["large"]["kubernetes"]["plinth"]["large"] =
        json!([window(1, false)]);
    assert!(Results::select(&files).is_err());
}

#[test]
fn figures_are_rounded_and_a_tie_is_no_loss() {
    let figures = [0.86, 9.97, 18.1, 505.0, 996.0, 20_378.0].map(measured);
    assert_eq!(figures, ["0.9", "10", "18", "510", "1,000", "20,000"]);

    let losses = [0.02, 0.87, 0.96, 1.04, 6.19].map(|value| ratio(value, true));
    assert_eq!(losses, ["**0.02**", "**0.9**", "1.0", "1.0", "**6.2**"]);
}

#[test]
fn only_the_text_between_markers_is_replaced() {
    let results = parse(&synthetic()).expect("complete");
    let marked = |text: &str| format!("<!-- bench:dataset -->{text}<!-- /bench -->");
    let text = "1,234,567 values of 100 bytes, with `--memory 1GiB`";
    let old = format!("a {} b\n{}\nc", marked("old"), marked(""));
    let new = format!("a {} b\n{}\nc", marked(text), marked(&format!("\n\n{text}\n\n")));

    assert_eq!(fill(&old, &results).expect("filled"), new);
    assert_eq!(fill(&new, &results).expect("filled"), new);
    assert!(fill("<!-- bench:unknown --><!-- /bench -->", &results).is_err());
    assert!(fill(&format!("<!-- bench:idle --> {old}"), &results).is_err());
}

#[test]
fn an_incomplete_run_is_refused() {
    for (pointer, value) in [
        ("/capacity", Value::Null),
        ("/patterns/is_complete", json!(false)),
        ("/settings/runs", json!(2)),
        ("/tenants/systems/plinth/2", json!({})),
        ("/tenants/systems/etcd", json!([])),
        ("/headline/0/systems/etcd", json!([])),
        ("/imperfect/rows/0/pause", Value::Null),
        ("/large/kubernetes/etcd/large", json!([window(1, false)])),
    ] {
        let mut file = synthetic();
        *file.pointer_mut(pointer).expect("a field") = value;
        assert!(parse(&file).is_err(), "{pointer}");
    }
}
