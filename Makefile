# Everything a newcomer needs: `make run` starts three nodes, `make test` and `make lint` check the project.
# A virtual environment is made on first use; python3 (3.11 or newer) with pip is all that must be there. Where there
# is a clearly faster build of the same version, the environment is made with that: deploy/choose_python.py. PYTHON=...
# names the one to take.

PYTHON ?=
export PYTHON
VENV ?= .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check

.PHONY: run test lint docker-test production-test description reference http-reference python-reference bench \
  bench-calls bench-cpu bench-cli bench-embedded bench-levels bench-cases bench-locks overload loadtest convergence \
  campaign clean

run: $(VENV)/.runs
	@exec $(BIN)/kvstore dev

# Three at a time on two cores: many tests wait for real nodes, which takes time and no processor.
test: $(VENV)/.develops
	@$(BIN)/python -m pytest -n 3 --dist worksteal

lint: $(VENV)/.develops
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Builds the images and runs the containers, with each Compose that is installed; skipped where no engine answers.
docker-test: $(VENV)/.develops
	@$(BIN)/python -m pytest -rs tests/e2e/docker/up_and_down.py

# Every command of docs/guides/production.md, as committed: on three containers with systemd and ssh, and with Compose.
production-test: $(VENV)/.develops
	@$(BIN)/python -m pytest -rs tests/e2e/docker/production.py

# Requests made from /openapi.json, good and bad: does a node take and answer exactly what it says?
description: $(VENV)/.develops
	@$(PIP) install --quiet schemathesis
	@$(BIN)/python -m pytest -q --timeout=900 tests/e2e/server/openapi_conformance.py

# Regenerates both API references.
reference: http-reference python-reference

# Regenerates docs/reference/python.md from the docstrings of everything that `import kvstore` offers.
python-reference: $(VENV)/.develops
	$(BIN)/python docs/generate_python_reference.py

# Regenerates docs/reference/http.md from kvstore/server/http/openapi.json and the request structs. It needs no running node.
http-reference: $(VENV)/.runs
	$(BIN)/python -m kvstore.server.http.handlers.reference docs/reference/http.md

# The five benchmarks below, one after the other: about four minutes. Each prints a Markdown table.
bench: $(VENV)/.develops
	@for name in calls cpu cli embedded levels; do $(MAKE) --no-print-directory bench-$$name || exit; done

# The Python client with its defaults, beside etcd through a gRPC client. CALLS="put get" selects some of the calls.
CALLS ?=
bench-calls: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench.client calls $(CALLS)

# The client's processor time per get, beside a bare aiohttp request.
bench-cpu: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench.client cpu

# How long short commands take, beside `python -c 'import click'`.
bench-cli: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench.startup

# The embedded file beside diskcache.
bench-embedded: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench.embedded

# The consistency levels over plain HTTP, beside a bare aiohttp route.
bench-levels: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench levels --beside bare

# The cases behind the headline, beside etcd where it is installed: about ten minutes, or CASES=--quick, or CASES=outage.
CASES ?=
bench-cases: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench $(CASES)

bench-locks: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench locks

# Twice and four times what a fresh cluster can carry, ten seconds each: what is done in time, what is refused, and when.
overload: $(VENV)/.develops
	@$(BIN)/python -m loadtests.bench overload --beside none --rounds 1 --seconds 10

# A fresh cluster under Locust's users for two minutes: PROFILE is steps, spike, soak or chaos; prints where the report is.
PROFILE ?= steps
TIME ?= 2m
USERS ?= 60
loadtest: $(VENV)/.develops
	@$(BIN)/python -m loadtests --profile $(PROFILE) --time $(TIME) --users $(USERS)

# A node away, and a partition, with 100,000 keys: equal databases within a minute.
convergence: $(VENV)/.develops
	$(BIN)/python -m tests.e2e.cluster.convergence

# About an hour: random schedules of the protocol's pure parts, and crashes at each step of a change of members. Then,
# within MINUTES and with one table at the end: simulated seeds, the proof that the simulator can fail, and every
# workload under every fault on real processes. A short one:
# make campaign SEEDS=40 FAULTS=kill SECONDS=5
SEEDS ?= 10000
JOBS ?= 2
FAULTS ?= all
SECONDS ?= 20
MINUTES ?= 240
campaign: $(VENV)/.develops
	@$(BIN)/python -m tests.simulation.protocol.campaign $$(( $(SEEDS) / 20 ))
	@$(BIN)/python -m tests.simulation.crashes --jobs $(JOBS)
	@$(BIN)/python -m tests.e2e.verify.whole_campaign --seeds $(SEEDS) --jobs $(JOBS) --faults $(FAULTS) \
	  --seconds $(SECONDS) --minutes $(MINUTES)

clean:
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Some systems split venv's own pip off into another package; then a pip that is there fills the environment.
$(VENV)/.made:
	@"$${PYTHON:-python3}" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	  || { echo "kvstore needs Python 3.11 or newer: make PYTHON=/path/to/python3.11"; exit 1; }
	@python="$${PYTHON:-$$(python3 deploy/choose_python.py)}" && echo "making $(VENV) with $$python" \
	  && { "$$python" -m venv $(VENV) 2>/dev/null \
	    || { "$$python" -m venv --clear --without-pip $(VENV) \
	      && { "$$python" -m pip --python $(BIN)/python install --quiet pip \
	        || python3 -m pip --python $(BIN)/python install --quiet pip; }; }; }
	@touch $@

# What a node needs, and no more: the first start is quick.
$(VENV)/.runs: $(VENV)/.made pyproject.toml constraints.txt
	$(PIP) install --quiet -c constraints.txt -e .
	@touch $@

# `--group` came with pip 25.1.
$(VENV)/.develops: $(VENV)/.runs
	$(PIP) install --quiet --upgrade 'pip>=25.1'
	$(PIP) install --quiet -c constraints.txt -e . --group dev
	@touch $@
