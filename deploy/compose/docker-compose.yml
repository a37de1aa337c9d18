# Three nodes with TLS and tokens, Prometheus, and a daily backup.
# See docs/guides/production.md#run-with-docker-compose.
# KEYS is the directory with the certificates and tokens. LISTEN is the address on which the nodes are published.

x-confined: &confined
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  init: true
  restart: unless-stopped
  mem_limit: 1g
  pids_limit: 128
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-kvstore: &kvstore
  <<: *confined
  image: &image ${KVSTORE_IMAGE:-kvstore:production}
  pull_policy: never
  # This must be longer than --drain-timeout-s.
  stop_grace_period: 20s
  tmpfs: ["/tmp:size=16m,mode=1777"]
  depends_on: &after-keys
    keys: {condition: service_completed_successfully}

x-settings: &settings
  KVSTORE_MEMBERS: n1=n1:7101,n2=n2:7101,n3=n3:7101
  KVSTORE_TLS_CERT: /keys/node.pem
  KVSTORE_TLS_KEY: /keys/node-key.pem
  KVSTORE_PEER_TLS_CA: /keys/ca.pem
  KVSTORE_ROOT_TOKEN_FILE: /keys/root.token

services:
  # Only its owner can read the KEYS directory. This service copies the files that each other service needs, and then
  # exits. No service gets the CA's private key.
  keys:
    <<: *confined
    image: *image
    build:
      context: ../..
      target: runtime
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.14-slim}
        PIP_INDEX_URL:
        PIP_EXTRA_INDEX_URL:
        PIP_TRUSTED_HOST:
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE]
    network_mode: none
    restart: "no"
    healthcheck: {disable: true}
    volumes:
      - ${KEYS:?set KEYS to the directory with the certificates and tokens}:/from:ro
      - n1-keys:/to/n1
      - n2-keys:/to/n2
      - n3-keys:/to/n3
      - backup-keys:/to/backup
      - prometheus-keys:/to/prometheus
    entrypoint: [sh, -euc]
    command:
      - |
        give() { install -m 640 -g $$1 /from/$$2 /to/$$3.new; mv /to/$$3.new /to/$$3; }
        for node in n1 n2 n3; do
          give 10001 ca.pem $$node/ca.pem
          give 10001 $$node.pem $$node/node.pem
          give 10001 $$node-key.pem $$node/node-key.pem
          give 10001 root.token $$node/root.token
        done
        give 10001 ca.pem backup/ca.pem
        give 65534 ca.pem prometheus/ca.pem
        # These tokens do not exist on the first start, because they are created after the nodes are running.
        test ! -e /from/backup.token || give 10001 backup.token backup/backup.token
        test ! -e /from/prometheus.token || give 65534 prometheus.token prometheus/prometheus.token

  n1:
    <<: *kvstore
    environment: {<<: *settings, KVSTORE_NAME: n1, KVSTORE_PEER: "n1:7101"}
    ports: ["${LISTEN:-127.0.0.1}:${N1_PORT:-7001}:7001"]
    volumes: ["n1:/data", "n1-keys:/keys:ro"]

  n2:
    <<: *kvstore
    environment: {<<: *settings, KVSTORE_NAME: n2, KVSTORE_PEER: "n2:7101"}
    ports: ["${LISTEN:-127.0.0.1}:${N2_PORT:-7002}:7001"]
    volumes: ["n2:/data", "n2-keys:/keys:ro"]

  n3:
    <<: *kvstore
    environment: {<<: *settings, KVSTORE_NAME: n3, KVSTORE_PEER: "n3:7101"}
    ports: ["${LISTEN:-127.0.0.1}:${N3_PORT:-7003}:7001"]
    volumes: ["n3:/data", "n3-keys:/keys:ro"]

  backup:
    <<: *kvstore
    command: [backup, --to, /data, --every, 1d]
    environment:
      KVSTORE_ENDPOINTS: https://n1:7001,https://n2:7001,https://n3:7001
      KVSTORE_CA: /keys/ca.pem
      KVSTORE_TOKEN_FILE: /keys/backup.token
      # The count keeps the last backups from being deleted after a long outage.
      KVSTORE_KEEP_DAYS: ${KEEP_DAYS:-7}
      KVSTORE_KEEP: ${KEEP_DAYS:-7}
    healthcheck:
      test: find /data -maxdepth 1 -name 'kvstore-*Z.kvbackup' -mtime -2 | grep -q .
      interval: 1m
    volumes: ["backups:/data", "backup-keys:/keys:ro"]

  prometheus:
    <<: *confined
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    user: "65534:65534"
    command: [--config.file=/etc/prometheus/production.yml, --storage.tsdb.path=/prometheus]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes: ["prometheus:/prometheus", "prometheus-keys:/keys:ro", "../prometheus:/etc/prometheus:ro"]
    depends_on: *after-keys

volumes:
  n1:
  n2:
  n3:
  backups:
  prometheus:
  n1-keys:
  n2-keys:
  n3-keys:
  backup-keys:
  prometheus-keys:
