# A cluster of three nodes on this machine. It survives the loss of one node, but not the loss of the machine.
name: dist-agent

x-node: &node
  image: dist-agent:0.1.0
  pull_policy: never # you build the image locally; an image with this name in a registry would be a stranger's
  # A node plans with three quarters of this limit. Without a limit, each would plan with half of the machine's memory.
  mem_limit: 1g
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Restart a node only after a failure, because a drained node exits with code 0 and must stay stopped. A node also
  # exits with code 0 when Docker stops it. So after the machine or Docker restarts, run `docker compose up --detach`.
  restart: on-failure
  stop_grace_period: 30s

x-settings: &settings
  DIST_AGENT_SEED: n1:7101,n2:7101,n3:7101
  DIST_AGENT_BOOTSTRAP_EXPECT: "3"
  DIST_AGENT_BOOTSTRAP_NODE: n1
  DIST_AGENT_DATA_DIR: /data/node
  DIST_AGENT_DEV_TLS: /tls # a volume that all nodes share; they create their certificates in it
  DIST_AGENT_HTTP: 0.0.0.0:8101
  DIST_AGENT_PLAIN_HTTP: "true" # the ports are published only on 127.0.0.1
  DIST_AGENT_TOKENS: /clients/clients.toml

# The folder with the list of HTTP clients. The list may be world-readable, because it has only the hashes of tokens.
# Never mount the file alone: after `mv`, `sed -i` or an editor has replaced it, the nodes would still see the old file.
# If Compose reports that this path does not exist, run `mkdir -m 755 clients && mv clients.toml clients/`.
x-clients: &clients
  type: bind
  source: ./clients
  target: /clients
  read_only: true
  bind: { create_host_path: false }

services:
  n1:
    <<: *node
    environment:
      <<: *settings
      DIST_AGENT_NAME: n1
      DIST_AGENT_LISTEN: n1:7101
      DIST_AGENT_ADVERTISE_HTTP: 127.0.0.1:8101
    ports: ["127.0.0.1:8101:8101"]
    volumes: ["n1:/data", "tls:/tls", *clients]
  n2:
    <<: *node
    environment:
      <<: *settings
      DIST_AGENT_NAME: n2
      DIST_AGENT_LISTEN: n2:7101
      DIST_AGENT_ADVERTISE_HTTP: 127.0.0.1:8102
    ports: ["127.0.0.1:8102:8101"]
    volumes: ["n2:/data", "tls:/tls", *clients]
  n3:
    <<: *node
    environment:
      <<: *settings
      DIST_AGENT_NAME: n3
      DIST_AGENT_LISTEN: n3:7101
      DIST_AGENT_ADVERTISE_HTTP: 127.0.0.1:8103
    ports: ["127.0.0.1:8103:8101"]
    volumes: ["n3:/data", "tls:/tls", *clients]
  backup:
    <<: *node
    command: [ctl, backups, run, --every=5m, --keep-all=1d, --keep-daily=30d]
    # The repository, its credentials, and the token of an admin: see README.md.
    env_file: backup.env
    environment:
      DIST_AGENT_CTL_HTTP: n1:8101,n2:8101,n3:8101
      TMPDIR: /tmp
    volumes: ["backups:/backups", "tmp:/tmp"]

volumes: { n1: {}, n2: {}, n3: {}, tls: {}, backups: {}, tmp: {} }
