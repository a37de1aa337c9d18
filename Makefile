# `make run` starts three local nodes, and `make help` lists the other common targets.
# The only requirement is Python 3.14 or newer with pip, as python3 or python3.14. A virtual environment is created on
# first use. Set PYTHON=... to choose the interpreter.

PYTHON ?=
export PYTHON
VENV ?= .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check

.PHONY: run help docs test test-all test-protocol lint lint-python lint-javascript lint-go docker-test \
  production-test kubernetes-test django-test description reference http-reference python-reference \
  operator-references \
  bench bench-calls bench-cpu bench-cli bench-embedded bench-levels bench-cases bench-locks bench-bulk bench-scale \
  bench-queue bench-interference bench-dead bench-consul bench-vault bench-sites bench-limits bench-optimisations \
  bench-contention bench-throughput bench-sick bench-floods bench-mirrors overload loadtest convergence soak campaign \
  bench-work clean

run: $(VENV)/.runs
	@exec $(BIN)/kvstore dev

define HELP
Use kvstore:
  make run        Start three nodes on 127.0.0.1, ports 7001 to 7003.
  make docs       Build the manual as a searchable site in build/docs.
  make loadtest   Run a Locust load test on a temporary cluster.
  make bench      Compare kvstore with etcd and others, in about four minutes.

Change kvstore:
  make test       Run the tests that CI runs, in a few minutes.
  make test-protocol
                  Run the tests that guard the path of a write.
  make lint       Run the linters and the type checker.
  make reference  Regenerate the HTTP and Python references.
  make clean      Delete the virtual environment, the caches and all build output.

Check a release:
  make test-all   Run all tests, including the slow ones.
  make compat     Run Patroni, Vault and other programs on the Consul gateway.
  make soak       Check for 30 minutes that disk usage and memory stay level.
  make campaign   Search for consistency violations, for several hours.

CONTRIBUTING.md and docs/performance.md describe the other targets.
endef

help: export HELP := $(HELP)
help:
	@echo "$$HELP"

# A warning, such as one for a broken link, fails the build. Sphinx would not check an unchanged page again, or delete
# the output of a removed one, so each build starts afresh.
docs: $(VENV)/.documents
	@rm -rf build/docs build/doctrees
	@$(BIN)/python -m sphinx --quiet --fail-on-warning --jobs auto --conf-dir docs --doctree-dir build/doctrees . build/docs
	@echo "Open $(CURDIR)/build/docs/index.html in a browser."

# Four test processes suit two cores, because many tests wait for real nodes or the disk and use little CPU.
# The tests that depend on timing then run one at a time.
test: $(VENV)/.develops
	@$(BIN)/python -m pytest -n 4 --dist worksteal -m "not alone and not extended" tests
	@$(BIN)/python -m pytest -m "alone and not extended" $$(grep -rlF --include='test_*.py' mark.alone tests)

# After an interruption, this continues if the code is unchanged. ONLY and MINUTES work as for the campaign.
test-all: export TMPDIR ?= /tmp
test-all: $(VENV)/.develops $(VENV)/.documents rclone
	@exec $(BIN)/python -m tests.campaign.suites all $(MINUTES:%=--minutes %) $(ONLY:%=--only '%')

# Runs the tests that guard the path of a write, in the same kind of steps.
test-protocol: $(VENV)/.develops
	@exec $(BIN)/python -m tests.campaign.suites protocol $(MINUTES:%=--minutes %) $(ONLY:%=--only '%')

lint: lint-python lint-javascript lint-go

lint-python: $(VENV)/.develops
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy examples tests/contracts/result_types.py
	$(BIN)/lint-imports
	$(BIN)/lint-imports --config .ci/tool-imports.toml
	$(BIN)/python -m tests.contracts.operation_table
	$(BIN)/python -m tests.specification.coverage
	$(BIN)/python -m tests.refusals.coverage

lint-javascript lint-go: $(VENV)/.made
	.ci/lint $(@:lint-%=%) $(VENV)

# Builds the images and runs the containers with each installed version of Compose. The tests are skipped if no
# container engine is running.
docker-test: $(VENV)/.develops
	@$(BIN)/python -m pytest -rs tests/e2e/docker/up_and_down.py

# Runs every command of docs/guides/production.md against the committed code, both on three containers with systemd and
# ssh, and with Compose.
production-test: $(VENV)/.develops
	@$(BIN)/python -m pytest -rs tests/e2e/docker/production.py

# Follows docs/guides/kubernetes.md under load on a real cluster, and drains its machines. CONTEXT must name the current
# kubectl context, and IMAGE a kvstore image that the cluster can pull.
kubernetes-test: export KUBERNETES_TEST_CONTEXT = $(CONTEXT)
kubernetes-test: export KUBERNETES_TEST_IMAGE = $(IMAGE)
kubernetes-test: $(VENV)/.develops
	@$(BIN)/python -u -m pytest -s --tb=short tests/e2e/deploy/kubernetes/follow_guide.py

# Downloads the source archive of the installed Django, and runs its common cache backend tests on a file and a cluster.
django-test: $(VENV)/.develops
	@$(BIN)/python -m tests.e2e.integrations.django_suite

# Runs Patroni, OpenTofu, Traefik, Vault and Consul's command line on `kvstore consul` while nodes are killed, and
# runs their examples. Then it sends COMPAT_STEPS random requests to both the gateway and a real Consul, and compares
# the responses. Missing programs are installed in .compat, with micromamba and pip.
COMPAT_STEPS ?= 10000
COMPAT_TESTS := tests/e2e/consul/programs
.PHONY: compat compat-quick-programs rclone
compat: $(VENV)/.develops
	@$(COMPAT_TESTS)/install.sh all
	@$(BIN)/python -m pytest -rs --timeout=900 $(COMPAT_TESTS)/test_*.py $(COMPAT_TESTS)/slow_*.py
	@$(BIN)/python -m tests.e2e.consul.differential --steps $(COMPAT_STEPS) --store cluster

# Installs only rclone, Consul, OpenTofu and Traefik, which the short tests of `make test-all` run.
compat-quick-programs:
	@$(COMPAT_TESTS)/install.sh quick

# Installs rclone for the test of the backup guide. If that fails, the other tests still run.
rclone:
	-@$(COMPAT_TESTS)/install.sh rclone

# Generates valid and invalid requests from /openapi.json, and checks that a node behaves as that document describes.
description: $(VENV)/.develops
	@$(PIP) install --quiet schemathesis
	@$(BIN)/python -m pytest -q --timeout=900 tests/e2e/server/openapi_conformance.py

# Regenerates all generated reference pages.
reference: http-reference python-reference operator-references

# Regenerates the references for the command line, the node settings and the metrics from their definitions.
operator-references: $(VENV)/.develops
	$(BIN)/python docs/generate_operator_references.py

# Regenerates docs/reference/python.md from the docstrings of everything that `import kvstore` offers.
python-reference: $(VENV)/.develops
	$(BIN)/python docs/generate_python_reference.py

# Regenerates docs/reference/http.md from openapi.json, options.toml and the request structs. It needs no running
# node.
http-reference: $(VENV)/.runs
	$(BIN)/python -m kvstore.server.http.handlers.reference docs/reference/http.md

# Runs five of the benchmarks below in sequence, which takes about four minutes. Each prints a Markdown table.
bench: $(VENV)/.develops
	@for name in calls cpu cli embedded levels; do $(MAKE) --no-print-directory bench-$$name || exit; done

# Compares the Python client, with its defaults, to etcd through a gRPC client. CALLS="put get" selects calls.
CALLS ?=
bench-calls: $(VENV)/.develops
	@$(BIN)/python -m loadtests calls $(CALLS)

# Counts the bytecodes, messages, commits, tasks and thread switches of each call. BASE=COMMIT compares the working tree
# with that commit by function. CALLS selects calls, and can add options such as --instructions.
BASE ?=
bench-work: $(VENV)/.develops
	@$(BIN)/python -m loadtests work $(BASE:%=--base %) $(CALLS)

# Compares the client's processor time per get with that of a bare aiohttp request.
bench-cpu: $(VENV)/.develops
	@$(BIN)/python -m loadtests cpu

# Measures 1, 16 and 64 callers that write the same keys.
bench-contention: $(VENV)/.develops
	@$(BIN)/python -m loadtests contention

# Compares the processor time per call in one cluster of twelve nodes and in four clusters of three.
bench-throughput: $(VENV)/.develops
	@$(BIN)/python -m loadtests throughput

# Compares the run time of short commands with `python -c 'import click'`.
bench-cli: $(VENV)/.develops
	@$(BIN)/python -m loadtests cli

# Compares the embedded file store with diskcache.
bench-embedded: $(VENV)/.develops
	@$(BIN)/python -m loadtests embedded

# Compares the consistency levels over plain HTTP with a bare aiohttp route.
bench-levels: $(VENV)/.develops
	@$(BIN)/python -m loadtests cases levels --beside bare

# Runs the cases of loadtests/bench/cases.py, and compares them with etcd if it is installed. This takes about ten
# minutes. CASES=--quick makes it shorter, and CASES=outage selects one group.
CASES ?=
bench-cases: $(VENV)/.develops
	@$(BIN)/python -m loadtests cases $(CASES)

bench-locks: $(VENV)/.develops
	@$(BIN)/python -m loadtests cases locks

# Compares loading, listing, counting, backing up and deleting many keys with etcd. In this and the following targets,
# KEYS=1000000 changes the number of keys.
KEYS ?=
bench-bulk: $(VENV)/.develops
	@$(BIN)/python -m loadtests bulk $(KEYS:%=--keys %)

# Shows the time and the memory to load, restart, count, add a node, back up and restore 10,000,000 keys.
# STEPS="count backup" selects steps.
STEPS ?=
bench-scale: $(VENV)/.develops
	@$(BIN)/python -m loadtests scale $(KEYS:%=--keys %) $(STEPS)

# Fills and drains queues without pause, and shows the rate and the disk usage of each minute.
QUEUE_MINUTES ?= 20
bench-queue: $(VENV)/.develops
	@$(BIN)/python -m loadtests queue --minutes $(QUEUE_MINUTES)

# Shows how much each bulk job raises the p99 latency of single requests.
bench-interference: $(VENV)/.develops
	@$(BIN)/python -m loadtests interference $(KEYS:%=--keys %)

# Shows the time to list the first live key behind many deleted or expired keys.
bench-dead: $(VENV)/.develops
	@$(BIN)/python -m loadtests dead $(KEYS:%=--keys %)

# Shows how fast a change wakes one of 1,000 blocking queries of the Consul gateway.
bench-consul: $(VENV)/.develops
	@$(BIN)/python -m loadtests consul

# Compares Vault's write rate and takeover time on the Consul gateway and on a real Consul, in RUNS runs each.
bench-vault: $(VENV)/.develops
	@$(COMPAT_TESTS)/install.sh vault
	@$(BIN)/python -m tests.e2e.consul.programs.compare_vault $(RUNS:%=--runs %)

# Compares kvstore with etcd when the members are at three sites: round trips per call, failover, and a site that is cut
# off. RTT_MS sets the round trip time between sites, and PARTS="round-trips failover regions" selects parts.
RTT_MS ?= 60
PARTS ?=
bench-sites: $(VENV)/.develops
	@$(BIN)/python -m loadtests sites --rtt-ms $(RTT_MS) $(PARTS)

# Shows how much a token that sends ten times its rate limit raises the p99 latency of another token, in 35 seconds.
bench-limits: $(VENV)/.develops
	@$(BIN)/python -m loadtests limits

# Measures puts beside a member with a slow disk, a hung disk or a starved process, in about a minute.
bench-sick: $(VENV)/.develops
	@$(BIN)/python -m loadtests sick

# Floods a cluster with tokens and TLS in several ways, and shows what bystanders lose, in about three minutes.
bench-floods: $(VENV)/.develops
	@$(BIN)/python -m loadtests floods

# Compares a mirror's reads with a dict and with gets, and measures the cost and age of mirrors, in about 15 minutes.
bench-mirrors: $(VENV)/.develops
	@$(BIN)/python -m loadtests mirrors

# Turns each optimisation off in turn and shows its gain, in about 35 minutes. NAMES="routing coalescing" selects some.
NAMES ?=
bench-optimisations: $(VENV)/.develops
	@$(BIN)/python -m loadtests optimisations $(NAMES)

# Loads a fresh cluster at two and four times its capacity, for ten seconds each. Shows how many requests succeed in
# time, how many are rejected, and how quickly they are rejected.
overload: $(VENV)/.develops
	@$(BIN)/python -m loadtests cases overload --beside none --rounds 1 --seconds 10

# Runs a Locust load test on a fresh cluster, and prints the location of the report. PROFILE is steps, spike, soak or
# chaos.
PROFILE ?= steps
TIME ?= 2m
USERS ?= 60
loadtest: $(VENV)/.develops
	@$(BIN)/python -m loadtests locust --profile $(PROFILE) --time $(TIME) --users $(USERS)

# Checks that replicas with 100,000 keys converge within a minute after a node outage and after a network partition.
convergence: $(VENV)/.develops
	$(BIN)/python -m tests.e2e.cluster.convergence

# Uses every feature under ever new names on three nodes with a fast clock, and fails if their disk usage, memory or
# descriptors keep growing. The plots are in soak-report.html.
SOAK_MINUTES ?= 30
soak: $(VENV)/.develops
	@$(BIN)/python -m tests.soak.real --minutes $(SOAK_MINUTES)

# Runs all long searches for violations, which take hours. After an interruption, it continues if the code is unchanged.
# docs/design/verification.md describes its parts and variables. For a shorter run:
# make campaign SEEDS=40 FAULTS=kill SECONDS=5 ROUNDS=1
campaign: $(VENV)/.develops
	@exec $(BIN)/python -m tests.campaign $(SEEDS:%=--seeds %) $(ROUNDS:%=--rounds %) $(FAULTS:%=--faults %) \
	  $(SECONDS:%=--seconds %) $(JOBS:%=--jobs %) $(MINUTES:%=--minutes %) $(ONLY:%=--only '%')

clean:
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis .campaign
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

IS_SUPPORTED := -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null

# An environment of an older Python is not replaced silently, because it can hold packages that the user installed.
.PHONY: supported-venv
supported-venv:
	@[ ! -e $(VENV)/pyvenv.cfg ] || $(BIN)/python $(IS_SUPPORTED) \
	  || { echo "$(VENV) does not have Python 3.14 or newer. Delete it, and run make again." >&2; exit 1; }

# Some systems ship venv without pip. In that case, an existing pip installs pip into the new environment.
$(VENV)/.made: | supported-venv
	@python="$${PYTHON:-$$(python3.14 $(IS_SUPPORTED) && echo python3.14 || echo python3)}"; "$$python" $(IS_SUPPORTED) \
	  || { echo "kvstore needs Python 3.14 or newer: make PYTHON=/path/to/python3.14" >&2; exit 1; }; \
	  echo "creating $(VENV) with $$python" \
	  && { "$$python" -m venv $(VENV) 2>/dev/null \
	    || { "$$python" -m venv --clear --without-pip $(VENV) \
	      && { "$$python" -m pip --python $(BIN)/python install --quiet pip \
	        || python3 -m pip --python $(BIN)/python install --quiet pip; }; }; }
	@touch $@

# Installs only the runtime dependencies, so that the first `make run` is quick.
$(VENV)/.runs: $(VENV)/.made pyproject.toml constraints.txt
	@echo "installing kvstore and its dependencies in $(VENV), which can take a minute"
	@$(PIP) install -c constraints.txt -e .
	@touch $@

# `pip install --group` requires pip 25.1. pip would compile the packages on one core, so compileall does it on all
# cores. As with pip, a file that does not compile is not an error.
$(VENV)/.develops: $(VENV)/.made pyproject.toml constraints.txt
	$(PIP) install --quiet --upgrade 'pip>=25.1'
	$(PIP) install --quiet --no-compile -c constraints.txt -e . --group dev
	@$(BIN)/python -W ignore -m compileall -qq -j 0 $(VENV)/lib || true
	@touch $(VENV)/.runs $@

$(VENV)/.documents: $(VENV)/.made pyproject.toml constraints.txt
	$(PIP) install --quiet --upgrade 'pip>=25.1'
	$(PIP) install --quiet -c constraints.txt --group docs
	@touch $@
