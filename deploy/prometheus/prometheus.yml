# Scrapes a cluster of three nodes on this machine. Every node and every gateway serves /metrics on its own port.
global:
  scrape_interval: 5s
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: consensusctl
    static_configs:
      - targets: ["127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003"]
  # The dashboard expects the name of the cluster's job at the beginning of the names below.
  - job_name: consensusctl-gateway
    static_configs:
      - targets: [] # For example "127.0.0.1:2379".
  - job_name: consensusctl-supervisor
    static_configs:
      - targets: [] # For example "127.0.0.1:9500", after `cluster up --metrics-port 9500`.
