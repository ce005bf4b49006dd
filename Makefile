# Development tasks; run `make help` for a list. Python packages are installed into .venv. The cluster and SDK
# tests also keep their tools in ~/.cache/rollbook (see tests/cluster/README.md).

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PYTEST := $(BIN)/pytest --durations=10
# Each worker runs its own registry and Nacos clients, and is idle most of the time.
SDK_WORKERS ?= 4
# The quick tests are CPU-bound, and every worker has to collect all of them, so use one worker per core. The
# slow tests spend half of their time waiting, so use two. TEST_WORKERS overrides both numbers.
workers = $(or $(TEST_WORKERS),$(shell $(PYTHON) -c 'import os; print(min(16, $(1) * (os.cpu_count() or 1)))'))
QUICK_WORKERS = $(call workers,1)
SLOW_WORKERS = $(call workers,2)
# How long `make test-faults` injects faults.
FAULT_SECONDS ?= 240
VERSION := $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' sdk/rollbook/__init__.py)
# Settings for `make images`. PLATFORM is a list such as linux/amd64,linux/arm64, and defaults to this machine's
# platform. The default TAG is derived from the commit.
CONTAINER_TOOL ?= docker
PLATFORM ?=
TAG ?=
# The chart does not use the standalone image, so by default only a release includes it.
COMPONENTS := registry sidecar operator
RELEASE_COMPONENTS := registry standalone sidecar operator
RELEASE_PLATFORMS := linux/amd64,linux/arm64
# Where the wheel and the packaged chart are written.
DIST ?= dist
ACTIONLINT := github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
# Compiling bytecode would take most of the installation time, largely for modules that are never imported.
PIP_INSTALL := $(BIN)/python -m pip install -q --no-compile
PIP_COMPILE := $(CURDIR)/$(BIN)/uv pip compile -q --universal --python-version 3.15 --generate-hashes --no-header \
  --no-emit-index-url --no-emit-find-links $(if $(UPGRADE),--upgrade)
# Pin the images to the package versions that the tests use, even if a development tool forces an older version.
AS_TESTED := --constraint requirements/dev.txt
REQUIRE_REGISTRY = $(if $(REGISTRY),,$(error REGISTRY is required, for example: make $@ REGISTRY=registry.example.com))
# The demo, the benchmarks and the test helpers are not installed, so they are imported from the checkout.
export PYTHONPATH := $(CURDIR)/tests/cluster:$(CURDIR)/tests/conformance:$(CURDIR)
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# Tests start hundreds of Python processes. Without cached bytecode, each would recompile every module.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo test test-macos test-slow test-console test-cluster test-upgrade test-sdks
.PHONY: test-guarantees test-thorough test-simulation test-integration test-privileged test-cluster-all
.PHONY: test-console-all test-containers-all test-interop test-containers test-all test-faults sdks cluster cluster-down
.PHONY: lint format hooks bench docs reference translations image images chart wheel release publish requirements clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-19s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: $(VENV)/.demo ## Run a registry, two instances and a caller locally (DEMO_SECONDS=60 stops after a minute)
	@$(BIN)/python -m demo

test: $(VENV)/.dev ## Run the quick unit tests and a local end-to-end test; requires only Python
	@$(PYTEST) tests/main_job tests/unit -n $(QUICK_WORKERS) --dist worksteal -m "not slow and not thorough"

test-macos: ## Run `make test` on Linux under a simulation of the restrictions of macOS
	@SIMULATE_MACOS=1 ROLLBOOK_ALLOW_SKIPS=true $(MAKE) --no-print-directory test \
	  PYTHONPATH="$(CURDIR)/tests/support/network/at_start:$(PYTHONPATH)"

test-slow: $(VENV)/.dev ## Run the tests that `make test` omits because they start processes or wait for timeouts
	@$(PYTEST) tests/main_job tests/unit -n $(SLOW_WORKERS) --dist worksteal -m "slow and not thorough"

test-console: $(VENV)/.dev docs ## Test the console and the manual in a browser (install one with tests/console/install-chromium.sh)
	@$(PYTEST) tests/console -n $(QUICK_WORKERS) --dist worksteal -m "not thorough"

test-console-all: $(VENV)/.dev docs ## Run all browser tests, including those that are too slow for every change
	@$(PYTEST) tests/console -n $(QUICK_WORKERS) --dist worksteal

# The cluster tests mostly wait, so the tests that only render the chart run beside them at a low priority.
test-cluster: $(VENV)/.dev ## Test the chart on a real Kubernetes cluster (ROLLBOOK_CLUSTER=auto|kind|testbed|kubeconfig)
	@mkdir -p build
	@nice -n 19 $(PYTEST) tests/cluster/test_chart_*.py -m "not thorough" >build/chart-tests.log 2>&1 & charts=$$!; \
	  $(PYTEST) tests/cluster -m "not thorough" --ignore-glob='*/test_chart_*.py' || { kill $$charts 2>/dev/null; exit 1; }; \
	  status=0; wait $$charts || status=$$?; cat build/chart-tests.log; exit $$status

test-upgrade: $(VENV)/.dev ## Upgrade three replicas from the previous version under load, and roll them back
	@$(PYTEST) tests/cluster/test_rolling_upgrade.py

test-sdks: $(VENV)/.dev ## Test the official Nacos clients (Python, Node.js, Go, Java) against a registry
	@$(PYTEST) tests/conformance -n $(SDK_WORKERS) --dist loadgroup -m "not thorough"

test-interop: $(VENV)/.dev build/coredns/bin/coredns ## Test SQL imports and DNS with MariaDB, glibc, BIND, CoreDNS, HAProxy and nginx; requires root and micromamba
	@tests/interop/install-tools.sh
	@$(PYTEST) tests/interop

test-containers: $(VENV)/.dev ## Test the standalone image with Docker Compose and Podman; requires root, Go and micromamba
	@$(PYTEST) tests/containers -m "not thorough"

test-containers-all: $(VENV)/.dev ## Run all container tests, including those that are too slow for every change
	@$(PYTEST) tests/containers

test-guarantees: $(VENV)/.dev ## Check the consistency guarantees in short, seeded runs with faults; requires root and Go
	@tests/replicas/install-tools.sh
	@PYTHONPATH=tests/simulation $(BIN)/python -m simulation 1 --count 60
	@ROLLBOOK_REPLICAS_SEED=$(or $(ROLLBOOK_REPLICAS_SEED),1) $(PYTEST) -s \
	  tests/replicas/test_history_checker.py tests/replicas/test_guarantees.py

test-thorough: $(VENV)/.dev ## Run the unit and client tests that are too slow for every change
	@$(PYTEST) tests/main_job tests/unit -n $(QUICK_WORKERS) --dist worksteal -m thorough
	@$(PYTEST) tests/conformance -n $(SDK_WORKERS) --dist loadgroup -m thorough

test-simulation: $(VENV)/.dev ## Test replication under simulated faults
	@$(PYTEST) tests/simulation

test-integration: $(VENV)/.dev ## Test one registry with Prometheus, a fuzzer, SIGKILL and hostile clients; requires Helm and Go
	@$(PYTEST) tests/integration tests/robustness -m "not privileged"

test-privileged: $(VENV)/.dev ## Run the replica tests and other tests that need root; see docs/development/testing.md
	@tests/replicas/install-tools.sh
	@$(PYTEST) tests/integration tests/robustness -m privileged
	@$(PYTEST) tests/replicas

test-cluster-all: $(VENV)/.dev ## Run all cluster tests, including those that are too slow for every change
	@$(PYTEST) tests/cluster

# The suites run one at a time, because most are sensitive to timing. The cluster tests install Helm, which the
# integration tests also need.
test-all: ## Run every suite, including simulations and fault injection; takes about three hours on two cores
	@tests/console/install-chromium.sh
	@$(MAKE) --no-print-directory --jobs=1 --keep-going test test-slow test-console-all test-sdks test-thorough \
	  test-interop test-simulation test-containers-all test-cluster-all test-integration test-privileged test-faults

test-faults: $(VENV)/.dev ## Inject random faults into three replicas (FAULT_SECONDS=600, ROLLBOOK_REPLICAS_SEED=...)
	@ROLLBOOK_REPLICAS_SECONDS=$(FAULT_SECONDS) $(PYTEST) tests/replicas -m chance -s

sdks: $(VENV)/.dev ## Build the Nacos clients ahead of time
	@$(BIN)/python -m sdks

cluster: | $(VENV)/bin/python ## Start a Kubernetes cluster with Rollbook and a sample application
	@$(BIN)/python -m playground up

cluster-down: | $(VENV)/bin/python ## Stop that cluster
	@$(BIN)/python -m playground down

lint: $(VENV)/.docs $(VENV)/.lint ## Check the Python code, the Dockerfile and the workflows; requires Go
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports
	@$(BIN)/hadolint Dockerfile
	@go run $(ACTIONLINT)
	@$(BIN)/zizmor --offline --quiet .github
	@$(BIN)/pre-commit validate-config .pre-commit-config.yaml

hooks: $(VENV)/.lint ## Install Git hooks that format before a commit and lint before a push
	@$(BIN)/pre-commit install

format: $(VENV)/.dev ## Format the code and apply automatic lint fixes
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

bench: $(VENV)/.dev ## Run the benchmarks and save the results in build/benchmarks
	@$(BIN)/python -m benchmarks

docs: $(VENV)/.docs ## Build the manual as a searchable site in build/site
	@$(BIN)/zensical build --strict --clean

reference: $(VENV)/.dev ## Regenerate the tables of settings, metrics, alerts, chart values and custom resources
	@$(BIN)/python -m docs.tools.reference

translations: $(VENV)/.dev ## Update and compile the console's message catalog, and list missing translations
	@$(BIN)/python -m tests.support.console.catalogs

images: ## Build and push the images (REGISTRY=registry.example.com [PLATFORM=linux/amd64] [TAG=...] [CONTAINER_TOOL=podman] [COMPONENTS=standalone])
	@$(REQUIRE_REGISTRY)
	@REGISTRY="$(REGISTRY)" VERSION="$(VERSION)" TAG="$(TAG)" PLATFORM="$(PLATFORM)" CONTAINER_TOOL="$(CONTAINER_TOOL)" \
	  COMPONENTS="$(COMPONENTS)" scripts/images.sh

chart: ## Package a chart that defaults to this version's images (REGISTRY=registry.example.com)
	@$(REQUIRE_REGISTRY)
	@REGISTRY="$(REGISTRY)" VERSION="$(VERSION)" DIST="$(DIST)" scripts/chart.sh

wheel: $(VENV)/.dev ## Build the Python package
	@$(BIN)/python -m hatchling build --target wheel --directory "$(DIST)"

release: ## Push a release commit, which the release workflow then tests, publishes and tags (VERSION=1.2.3)
	@$(if $(filter file,$(origin VERSION)),$(error VERSION is required, for example: make release VERSION=1.2.3))
	@VERSION="$(VERSION)" scripts/release.sh

publish: chart wheel ## Push the images and the chart of a tagged release, and write its notes (REGISTRY=...)
	@git tag --points-at HEAD | grep -qxF "v$(VERSION)" || { echo "this commit is not tagged v$(VERSION); use make release" >&2; exit 2; }
	@git diff --quiet HEAD || { echo "the checkout has uncommitted changes" >&2; exit 2; }
	@$(MAKE) images TAG=$(VERSION) PLATFORM=$(or $(PLATFORM),$(RELEASE_PLATFORMS)) COMPONENTS="$(RELEASE_COMPONENTS)"
	@helm push $(HELM_PUSH_FLAGS) "$(DIST)/rollbook-$(VERSION).tgz" "oci://$(REGISTRY:/=)/charts"
	@{ echo "    helm upgrade --install rollbook oci://$(REGISTRY:/=)/charts/rollbook --version $(VERSION) -n rollbook --create-namespace"; \
	  awk '/^## / { current = $$2 == "$(VERSION)"; next } current' CHANGELOG.md; } >"$(DIST)/notes.md"

image: $(VENV)/.dev ## Build the images and load them into the test cluster
	@$(BIN)/python -m clusters images

requirements: | $(VENV)/bin/python ## Regenerate the pinned requirements from pyproject.toml (UPGRADE=1 also updates them)
	@$(PIP_INSTALL) uv
	@$(PIP_COMPILE) --extra demo --extra operator --extra bridge --group dev pyproject.toml -o requirements/dev.txt
	@set -e; for part in registry sidecar operator demo; do \
	  $(PIP_COMPILE) $(AS_TESTED) --extra $$part pyproject.toml -o requirements/$$part.txt; \
	done
	@$(PIP_COMPILE) $(AS_TESTED) --extra registry --extra sql pyproject.toml -o requirements/standalone.txt
	@set -e; for part in docs lint; do \
	  $(PIP_COMPILE) $(AS_TESTED) --group $$part pyproject.toml -o requirements/$$part.txt; \
	done
	@cd tests/conformance/clients/python && $(PIP_COMPILE) requirements.in -o requirements.txt

clean: ## Remove .venv and all build output
	rm -rf $(VENV) build dist

build/coredns/bin/coredns:
	MAMBA_REGISTER_ENVS=false micromamba create --quiet --yes --override-channels --channel conda-forge \
	  --prefix "$(CURDIR)/build/coredns" coredns=1.8.4

$(VENV)/bin/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15) and "Rollbook needs Python 3.15 or newer; this is " + sys.version.split()[0] + ". Set PYTHON=/path/to/python3.15.")'
	@$(PYTHON) -m venv $(VENV)

$(VENV)/.demo: requirements/demo.txt pyproject.toml | $(VENV)/bin/python
	@echo "Installing the demo dependencies into $(VENV) ..."
	@test -e $(VENV)/.dev || $(PIP_INSTALL) --require-hashes -r requirements/demo.txt
	@$(PIP_INSTALL) --no-deps -e .
	@touch $@

$(VENV)/.dev: requirements/dev.txt pyproject.toml | $(VENV)/bin/python
	@echo "Installing the development dependencies into $(VENV), which takes about a minute ..."
	@$(PIP_INSTALL) --require-hashes -r requirements/dev.txt
	@$(PIP_INSTALL) --no-deps -e .
	@touch $@

# The reference pages are generated from the code, so the build imports every program.
$(VENV)/.docs $(VENV)/.lint: $(VENV)/.%: requirements/%.txt $(VENV)/.dev
	@echo "Installing the $* tools into $(VENV) ..."
	@$(PIP_INSTALL) --require-hashes -r $<
	@touch $@
