# Three Raft nodes on one machine. docs/how-to/deployment.md describes how to start them.
name: consensusctl

x-node: &node
  image: consensusctl:0.3.0
  build:
    context: ../..
    dockerfile: deploy/container/Containerfile
  working_dir: /etc/consensusctl
  environment:
    CONSENSUSCTL_STATE_DIR: /var/lib/consensusctl
  # There must be no `--create` here: a node that has lost its volume must not start as a new one.
  command: [node, --rejoin, --listen, "0.0.0.0:5001", --marker, /var/lib/consensusctl-markers/node]
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]

services:
  node-1:
    <<: *node
    ports: ["127.0.0.1:5001:5001"]
    volumes:
      - ./cluster.toml:/etc/consensusctl/cluster.toml:ro
      - ./keys/node-1.pem:/etc/consensusctl/keys/node-1.pem:ro
      - data-1:/var/lib/consensusctl
      - marker-1:/var/lib/consensusctl-markers
  node-2:
    <<: *node
    ports: ["127.0.0.1:5002:5001"]
    volumes:
      - ./cluster.toml:/etc/consensusctl/cluster.toml:ro
      - ./keys/node-2.pem:/etc/consensusctl/keys/node-2.pem:ro
      - data-2:/var/lib/consensusctl
      - marker-2:/var/lib/consensusctl-markers
  node-3:
    <<: *node
    ports: ["127.0.0.1:5003:5001"]
    volumes:
      - ./cluster.toml:/etc/consensusctl/cluster.toml:ro
      - ./keys/node-3.pem:/etc/consensusctl/keys/node-3.pem:ro
      - data-3:/var/lib/consensusctl
      - marker-3:/var/lib/consensusctl-markers

volumes:
  data-1:
  data-2:
  data-3:
  marker-1:
  marker-2:
  marker-3:
