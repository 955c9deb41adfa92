//! `sage bench`: what it measures, prints and writes.

use rustix::process::Signal;
use serde_json::{Value as Json, json};

use crate::common::command::Ended;
use crate::common::process::Process;
use crate::common::until::until;
use crate::common::world::{World, sage};

async fn bench(world: &World, url: &str, args: &[&str]) -> Ended {
    let short = "bench --duration 300ms --warmup 50ms --clients 4 --keys 200 --threads 2";
    let short: Vec<&str> = short.split(' ').collect();
    world.sage(url, &[&short, args].concat()).await
}

#[tokio::test]
async fn every_workload_has_its_rows_and_the_figures_of_the_file_add_up() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let all = "put,get,ycsb-a,ycsb-b,ycsb-c";
    let args = ["--workload", all, "--distribution", "zipfian", "--json", "result.json"];
    let printed = bench(&world, group.url(0), &args).await.exited(0);
    let rows: Vec<Vec<&str>> =
        printed.lines().map(|line| line.split_whitespace().collect()).collect();
    let names: Vec<String> = rows.iter().map(|row| row[..2].join(" ")).collect();
    let expected = "workload operation,put update,get read,ycsb-a read,ycsb-a update,ycsb-a all,\
                    ycsb-b read,ycsb-b update,ycsb-b all,ycsb-c read";
    assert_eq!(names.join(","), expected, "{printed}");

    let file = std::fs::read(world.directory().join("result.json")).expect("the file exists");
    let report: Json = serde_json::from_slice(&file).expect("JSON");
    assert_eq!(report["settings"]["clients"], 4);
    let mut figures = Vec::new();
    for run in report["runs"].as_array().expect("runs") {
        let operations = run["operations"].as_array().expect("operations");
        let sum =
            |field: &str| operations.iter().filter_map(|row| row[field].as_u64()).sum::<u64>();
        for field in ["ops", "errors", "not_found"] {
            assert_eq!(run["total"][field], sum(field), "{field}: {run}");
        }
        assert!(sum("ops") > 0 && sum("errors") == 0 && sum("not_found") == 0, "{run}");
        let number = |field: &str| run["total"][field].as_f64().expect("a number");
        let seconds = run["elapsed_s"].as_f64().expect("a number");
        let in_time = number("ops") - number("late_ops");
        assert!((number("ops_per_s") * seconds - in_time).abs() < 1.0, "{run}");
        let latencies = ["p50_us", "p95_us", "p99_us", "p999_us", "max_us"].map(number);
        assert!(latencies[0] > 0.0 && latencies.is_sorted(), "{run}");
        figures.extend(operations);
        figures.extend((operations.len() > 1).then_some(&run["total"]));
    }
    assert_eq!(figures.len() + 1, rows.len(), "{report}");
    for (row, figures) in rows[1..].iter().zip(figures) {
        let shown: f64 = row[7].parse().expect("milliseconds");
        let exact = figures["p99_us"].as_f64().expect("a number") / 1000.0;
        assert!((shown - exact).abs() < 0.001, "{row:?} {figures}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_are_spread_over_all_urls_and_keep_a_given_rate() {
    let mut world = World::new();
    let group = world.start_group("group", 3, &[]).await;
    let count = async |prefix: &str| {
        world.http.json(&format!("{}/count?prefix={prefix}", group.url(0))).await["count"].clone()
    };
    let get = ["--workload", "get", "-o", "json"];
    let report = bench(&world, &group.urls().join(","), &get).await.json(0);
    assert_eq!(report["urls"].as_array().map(Vec::len), Some(3), "{report}");
    assert_eq!(count("bench/").await, 200, "all keys were loaded");
    let put = ["--workload", "put", "--cleanup", "--prefix", "other/"];
    bench(&world, group.url(0), &put).await.exited(0);
    assert_eq!((count("other/").await, count("bench/").await), (json!(0), json!(200)));

    let paced = ["--workload", "ycsb-b", "--rate", "100", "--duration", "1s", "-o", "json"];
    let args = [&["bench", "--keys", "100", "--clients", "8"], &paced[..]].concat();
    let report = world.sage(group.url(0), &args).await.json(0);
    let operations = report["runs"][0]["total"]["ops"].as_u64();
    assert!(operations > Some(20) && operations <= Some(100), "{report}");
    assert_eq!(report["runs"][0]["target_ops_per_s"], 100);
}

#[tokio::test]
async fn missing_keys_and_refused_requests_are_counted_separately() {
    let mut world = World::new();
    let small = world.start_group("small", 1, &["--max-value-size", "10"]).await;
    let args = ["--workload", "ycsb-c", "--no-load", "-o", "json"];
    let report = bench(&world, small.url(0), &args).await.json(0);
    let total = &report["runs"][0]["total"];
    assert!(total["ops"].as_u64() > Some(0) && total["ops"] == total["not_found"], "{total}");
    let refused = bench(&world, small.url(0), &["--workload", "put"]).await;
    refused.refused(&["nothing succeeded", "413"]);
    assert!(refused.stdout.contains("put: updates failed: status 413"), "{refused:?}");
    bench(&world, small.url(0), &["--workload", "get"]).await.refused(&["can't load the keys"]);
    let dead_url = "http://127.0.0.1:1";
    let both = format!("{},{dead_url}", small.url(0));
    bench(&world, &both, &["--workload", "put"]).await.refused(&["127.0.0.1:1:"]);
}

#[tokio::test]
async fn ctrl_c_prints_the_figures_so_far() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let command = "bench --workload put,get --no-load --warmup 0s --duration 1h --clients 2 --url";
    let args: Vec<&str> = command.split(' ').chain([group.url(0)]).collect();
    let launch = world.launch("bench", sage(), &args);
    let mut process = Process::start(&launch).expect("sage can be started");
    until("the benchmark writes", async || {
        let keys = group.status(0).await?.keys;
        if keys > 100 { Ok(()) } else { Err(format!("{keys} keys")) }
    })
    .await;
    process.signal(Signal::INT);
    let ended = until("sage exits", async || process.ended().ok_or("it runs".into())).await;
    let printed = std::fs::read_to_string(launch.log()).expect("a log");
    assert_eq!(ended.code(), Some(0), "{printed}");
    let rows: Vec<_> = printed.lines().filter(|line| line.starts_with("put ")).collect();
    let [row] = rows[..] else { panic!("{printed}") };
    let rate = row.split_whitespace().nth(2).and_then(|cell| cell.parse::<u64>().ok());
    assert!(rate > Some(0) && !printed.contains("\nget "), "{printed}");
}
