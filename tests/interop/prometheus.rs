//! Metrics, as a real Prometheus sees them: everything that the dashboard and the alerts in `deploy/prometheus` ask for
//! exists.

use std::process::{Command, Stdio};

use consensusctl_cluster::free_ports;
use serde_json::Value;

use crate::support::{Gateway, Lab, Mode, Running, eventually, http, is_installed};

/// All expressions in the dashboard and the alerts.
fn expressions() -> Vec<String> {
    let read = |name: &str| std::fs::read_to_string(format!("deploy/prometheus/{name}")).unwrap();
    let dashboard: Value = serde_json::from_str(&read("dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    let shown = targets.map(|target| target["expr"].as_str().unwrap().replace("$job", "consensusctl"));
    let rules = read("alerts.yml");
    let alerts = rules.lines().filter_map(|line| Some(line.trim().strip_prefix("expr: ")?.to_owned()));
    // Only the part that is compared: the alerts are silent, because the cluster is healthy.
    let value = |alert: String| {
        alert.rsplit_once([' ']).map(|(left, _)| left.trim_end_matches(['>', '=', ' ']).to_owned())
    };
    shown.chain(alerts.filter_map(value)).collect()
}

#[test]
fn a_prometheus_finds_everything_that_the_dashboard_shows() {
    if !is_installed("prometheus", "prometheus") {
        return;
    }
    let lab = Lab::new(3, Mode::Processes);
    let metrics_port = free_ports(1).unwrap();
    lab.start_with(&["--metrics-port", &metrics_port.first().to_string()]).ok();
    let supervisor = format!("127.0.0.1:{}", metrics_port.first());
    let gateway = Gateway::start(&lab, &[]);
    lab.put("a", "b");
    let nodes: Vec<String> = (1..=3).map(|id| format!("{:?}", lab.address(id))).collect();
    let config = format!(
        "global: {{ scrape_interval: 200ms }}\nscrape_configs:\n  - job_name: consensusctl\n    static_configs:\n      - targets: [{}]\n  \
         - job_name: consensusctl-gateway\n    static_configs:\n      - targets: [{:?}]\n  \
         - job_name: consensusctl-supervisor\n    static_configs:\n      - targets: [{supervisor:?}]\n",
        nodes.join(", "),
        gateway.address
    );
    let file = lab.dir.path().join("prometheus.yml");
    std::fs::write(&file, config).unwrap();
    let port = free_ports(1).unwrap();
    let address = format!("127.0.0.1:{}", port.first());
    let prometheus = Command::new("prometheus")
        .arg(format!("--config.file={}", file.display()))
        .arg(format!("--storage.tsdb.path={}", lab.dir.path().join("prometheus").display()))
        .arg(format!("--web.listen-address={address}"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _prometheus = Running(prometheus);
    eventually("Prometheus listens", || std::net::TcpStream::connect(&address).ok());
    let query = |expression: &str| -> Value {
        let encoded = expression.bytes().fold(String::new(), |all, byte| format!("{all}%{byte:02X}"));
        let (_, body) = http(&address, &format!("GET /api/v1/query?query={encoded}"), &[], "");
        // The body may come in chunks, whose lengths are on lines of their own.
        let json = body.lines().find(|line| line.starts_with('{')).unwrap_or("null");
        serde_json::from_str(json).unwrap_or_default()
    };
    let count = |expression: &str| query(expression)["data"]["result"].as_array().map_or(0, Vec::len);
    eventually("all targets are scraped", || (count("up == 1") == 5).then_some(()));
    eventually("one node leads", || (count("etcd_server_is_leader == 1") == 1).then_some(()));
    assert_eq!(count("etcd_server_has_leader == 1"), 4);
    for expression in expressions() {
        // Rates need two values.
        eventually(&format!("there is a value for {expression}"), || (count(&expression) > 0).then_some(()));
    }

    eventually("each node has measured round trips to both peers", || {
        (count("etcd_network_peer_round_trip_time_seconds_count > 0") == 6).then_some(())
    });
    let requests = "consensusctl_request_duration_seconds_count{job='consensusctl-gateway'}";
    assert_eq!(count(&format!("{requests} == 0")), 1, "scrapes are not requests");
    assert_eq!(http(&gateway.address, "POST /v3/kv/put", &[], r#"{"key":"YQ=="}"#).0, 200);
    eventually("the gateway has timed the put", || (count(&format!("{requests} == 1")) == 1).then_some(()));

    let open = http(&lab.address(1), "GET /metrics", &["Accept: application/openmetrics-text"], "").1;
    assert!(open.trim_end().ends_with("# EOF"), "{open}");

    let holds = |expression: &str| eventually(expression, || (count(expression) == 1).then_some(()));
    holds("consensusctl_cluster_healthy == 1");
    lab.run(&["link", "set", "1", "2", "--delay", "1ms"]).ok();
    lab.run(&["pause", "3"]).ok();
    holds("consensusctl_cluster_nodes{state='paused'} == 1");
    holds("consensusctl_cluster_faults{kind='link'} == 1");
    holds("consensusctl_cluster_healthy == 0");
    assert_eq!(http(&supervisor, "GET /", &[], "").0, 404);
}

#[test]
fn a_cluster_does_not_start_if_the_port_for_its_metrics_is_in_use() {
    let lab = Lab::new(1, Mode::InProcess);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let hint = "hint: stop that process, or choose another port with --metrics-port PORT";
    lab.start_with(&["--metrics-port", &port]).fails(1, &format!("error: …{port}…\n{hint}"));
    assert!(!lab.state_dir().join(&lab.name).exists(), "nothing is left behind");
}
