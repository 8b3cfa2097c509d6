//! Other programs against a cluster: etcd and its clients, Patroni, Prometheus, a browser.

mod as_etcd;
mod browser;
mod certificates;
mod clients;
mod compare_with_etcd;
mod etcdctl;
mod migration;
mod patroni;
mod playground;
mod procedures;
mod prometheus;
mod spans;
#[path = "../support/mod.rs"]
mod support;
mod web_ui;
