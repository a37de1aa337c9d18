# A three-node cluster for trying out kvstore. After `docker compose up --build`, the nodes listen on
# http://127.0.0.1:7001, :7002 and :7003. See docs/guides/production.md#a-local-cluster-in-containers.
#
#     --profile grow             adds n4 and n5 on :7004 and :7005, ready to join (docs/guides/change-a-cluster.md)
#     --profile loadtest         adds a Locust master on http://127.0.0.1:8089, and two workers
#     --profile observability    adds Prometheus on http://127.0.0.1:9090 and Grafana on http://127.0.0.1:3000
#
# `docker compose --profile '*' down` removes the containers of all profiles.
#
# This file must work with both `docker compose` and docker-compose 1.29, so it has no `version`, no `name`, and no
# other key that only one of them supports.

x-confined: &confined
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  init: true
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# Only one service builds each image: the one that starts first. Compose v2 labels a built image with the service name.
# If every node built the image, each would get a different one, and the next `up` would recreate all nodes at once.
x-build: &build
  context: .
  target: runtime
  args:
    # An argument without a value is taken from the environment, and stays unset if the environment does not have it.
    PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.14-slim}
    PIP_INDEX_URL:
    PIP_EXTRA_INDEX_URL:
    PIP_TRUSTED_HOST:

x-node: &node
  <<: *confined
  image: &image ${KVSTORE_IMAGE:-kvstore:local}
  pull_policy: never
  # This is longer than --drain-timeout-s (10 s by default), the time in which a stopping node finishes its requests.
  stop_grace_period: 20s
  restart: unless-stopped
  tmpfs: ["/tmp:size=16m,mode=1777"]
  mem_limit: 512m
  pids_limit: 128
  depends_on:
    secret: {condition: service_completed_successfully}

x-locust: &locust
  <<: *confined
  profiles: [loadtest]
  image: ${KVSTORE_LOADTEST_IMAGE:-kvstore-loadtest:local}
  environment:
    LOADTEST_NODES: http://n1:7001,http://n2:7001,http://n3:7001
    LOCUST_USERS: ${LOCUST_USERS:-20}
    LOCUST_SPAWN_RATE: ${LOCUST_SPAWN_RATE:-10}
    LOCUST_EXPECT_WORKERS: 2
    # These are passed through if set. They run Locust for a fixed time without its web interface, and its exit code is
    # then the verdict of the test.
    LOCUST_HEADLESS:
    LOCUST_RUN_TIME:
  tmpfs: ["/tmp:size=64m,mode=1777"]
  mem_limit: 512m
  pids_limit: 128

x-settings: &settings
  KVSTORE_MEMBERS: n1=n1:7101,n2=n2:7101,n3=n3:7101
  KVSTORE_CLUSTER_SECRET_FILE: /secret/cluster
  # This trial setup has no TLS or tokens. Only this machine and containers on this network can reach the nodes. For a
  # setup with both, see docs/guides/production.md#run-with-docker-compose.
  KVSTORE_ALLOW_INSECURE: "true"
  KVSTORE_LOG_FORMAT: json
  # Request bodies and the 128 MiB cache are a node's largest uses of memory. Together they stay well below mem_limit.
  KVSTORE_BODY_BYTES_IN_FLIGHT_MAX: 64MiB
  # For `docker compose exec n1 kvstore ...`.
  KVSTORE_ENDPOINTS: http://n1:7001,http://n2:7001,http://n3:7001

services:
  # On the first start, generates the secret with which the nodes authenticate each other. Then it exits.
  secret:
    <<: *confined
    image: *image
    build: *build
    network_mode: none
    mem_limit: 64m
    volumes: ["secret:/secret"]
    entrypoint: [sh, -euc]
    command:
      - |
        test -s /secret/cluster && exit
        umask 077
        head -c 32 /dev/urandom | base64 > /secret/.new
        mv /secret/.new /secret/cluster
    healthcheck: {disable: true}

  n1:
    <<: *node
    environment: {<<: *settings, KVSTORE_NAME: n1, KVSTORE_PEER: "n1:7101"}
    ports: ["127.0.0.1:${N1_PORT:-7001}:7001"]
    volumes: ["n1:/data", "secret:/secret:ro"]

  n2:
    <<: *node
    environment: {<<: *settings, KVSTORE_NAME: n2, KVSTORE_PEER: "n2:7101"}
    ports: ["127.0.0.1:${N2_PORT:-7002}:7001"]
    volumes: ["n2:/data", "secret:/secret:ro"]

  n3:
    <<: *node
    environment: {<<: *settings, KVSTORE_NAME: n3, KVSTORE_PEER: "n3:7101"}
    ports: ["127.0.0.1:${N3_PORT:-7003}:7001"]
    volumes: ["n3:/data", "secret:/secret:ro"]

  n4:
    <<: *node
    profiles: [grow]
    environment: {<<: *settings, KVSTORE_NAME: n4, KVSTORE_PEER: "n4:7101", KVSTORE_JOIN: "n1:7101,n2:7101,n3:7101"}
    ports: ["127.0.0.1:${N4_PORT:-7004}:7001"]
    volumes: ["n4:/data", "secret:/secret:ro"]

  n5:
    <<: *node
    profiles: [grow]
    environment: {<<: *settings, KVSTORE_NAME: n5, KVSTORE_PEER: "n5:7101", KVSTORE_JOIN: "n1:7101,n2:7101,n3:7101"}
    ports: ["127.0.0.1:${N5_PORT:-7005}:7001"]
    volumes: ["n5:/data", "secret:/secret:ro"]

  locust-master:
    <<: *locust
    build: {<<: *build, target: loadtest}
    command: --master
    ports: ["127.0.0.1:${LOCUST_PORT:-8089}:8089"]
    depends_on: &all-healthy
      n1: {condition: service_healthy}
      n2: {condition: service_healthy}
      n3: {condition: service_healthy}

  locust-worker:
    <<: *locust
    pull_policy: never
    command: --worker --master-host locust-master
    scale: 2
    depends_on:
      <<: *all-healthy
      locust-master: {condition: service_started}

  prometheus:
    <<: *confined
    profiles: [observability]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    user: "65534:65534"
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes: ["./deploy/prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    mem_limit: 512m
    restart: unless-stopped

  grafana:
    # The root file system is writable, because the paths that Grafana writes to vary between versions.
    <<: *confined
    read_only: false
    profiles: [observability]
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.1}
    environment:
      # Anyone on this machine can view the dashboards. Login is disabled, so there is no default password to change.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/kvstore/dashboards/kvstore.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/dashboards:/etc/kvstore/dashboards:ro
      - grafana:/var/lib/grafana
    mem_limit: 512m
    restart: unless-stopped
    depends_on: [prometheus]

volumes:
  n1:
  n2:
  n3:
  n4:
  n5:
  secret:
  prometheus:
  grafana:
