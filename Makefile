# Development tasks; run `make help` for a list. Python packages are installed into .venv. The cluster and SDK
# tests also keep their tools in ~/.cache/rollbook (see tests/cluster/README.md).

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# Each worker runs its own registry and Nacos clients, and is idle most of the time.
SDK_WORKERS ?= 4
# Tests that start processes spend half of their time waiting, so use two workers per core.
TEST_WORKERS ?= $(shell $(PYTHON) -c 'import os; print(min(16, 2 * (os.cpu_count() or 1)))')
# How long `make test-faults` injects faults.
FAULT_SECONDS ?= 240
# Settings for `make images`. The tag defaults to the one that the chart expects.
CONTAINER_TOOL ?= docker
TAG ?= $(shell sed -n 's/^appVersion: "*\([^"]*\)"*$$/\1/p' charts/rollbook/Chart.yaml)
# The demo, the benchmarks and the test helpers are not installed, so they are imported from the checkout.
export PYTHONPATH := $(CURDIR)/tests/cluster:$(CURDIR)/tests/conformance:$(CURDIR)
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# Tests start hundreds of Python processes. Without cached bytecode, each would recompile every module.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo test test-console test-cluster test-sdks test-all test-faults sdks cluster cluster-down lint format bench docs reference image images requirements clean

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: $(VENV)/.demo ## Run a registry, two instances and a caller locally (DEMO_SECONDS=60 stops after a minute)
	@$(BIN)/python -m demo

test: $(VENV)/.dev ## Run the unit tests and a local end-to-end test; requires only Python
	@$(BIN)/pytest tests/main_job tests/unit -n $(TEST_WORKERS) --dist worksteal -m "not thorough"

test-console: $(VENV)/.dev docs ## Test the console and the manual in a browser (install one with tests/console/install-chromium.sh)
	@$(BIN)/pytest tests/console

test-cluster: $(VENV)/.dev ## Test the chart on a real Kubernetes cluster (ROLLBOOK_CLUSTER=auto|kind|testbed|kubeconfig)
	@$(BIN)/pytest tests/cluster -m "not thorough"

test-sdks: $(VENV)/.dev ## Test the official Nacos clients (Python, Node.js, Go, Java) against a registry
	@$(BIN)/pytest tests/conformance -n $(SDK_WORKERS) --dist loadgroup -m "not thorough"

test-all: $(VENV)/.dev ## Run every test, including simulations and fault injection; takes over an hour
	@SDK_WORKERS=$(SDK_WORKERS) tests/everything.sh

test-faults: $(VENV)/.dev ## Inject random faults into three replicas (FAULT_SECONDS=600, ROLLBOOK_REPLICAS_SEED=...)
	@ROLLBOOK_REPLICAS_SECONDS=$(FAULT_SECONDS) $(BIN)/pytest tests/replicas -m chance -s

sdks: $(VENV)/.dev ## Build the Nacos clients ahead of time
	@$(BIN)/python -m sdks

cluster: $(VENV)/.dev ## Start a Kubernetes cluster with Rollbook and a sample application
	@$(BIN)/python -m playground up

cluster-down: $(VENV)/.dev ## Stop that cluster
	@$(BIN)/python -m playground down

lint: $(VENV)/.docs ## Check formatting, lint rules, types and import boundaries
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports

format: $(VENV)/.dev ## Format the code and apply automatic lint fixes
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

bench: $(VENV)/.dev ## Run the benchmarks and save the results in build/benchmarks
	@$(BIN)/python -m benchmarks

docs: $(VENV)/.docs ## Build the manual as a searchable site in build/site
	@$(BIN)/mkdocs build --strict

reference: $(VENV)/.dev ## Regenerate the tables of settings, metrics, alerts, chart values and custom resources
	@$(BIN)/python -m docs.tools.reference

images: ## Build and push the images (REGISTRY=registry.example.com [TAG=...] [CONTAINER_TOOL=podman])
	@test -n "$(REGISTRY)" || { echo "REGISTRY is required, for example: make images REGISTRY=registry.example.com" >&2; exit 2; }
	@set -e; for component in registry sidecar operator; do \
	  image="$(REGISTRY:/=)/rollbook/$$component:$(TAG)"; \
	  $(CONTAINER_TOOL) build --target $$component --tag "$$image" .; \
	  $(CONTAINER_TOOL) push "$$image"; \
	done

image: $(VENV)/.dev ## Build the images and load them into the test cluster
	@$(BIN)/python -m clusters images

requirements: $(VENV)/.dev ## Regenerate the pinned requirements from pyproject.toml
	@$(BIN)/python -m pip install -q uv
	@for part in registry sidecar operator demo dev; do \
	  $(BIN)/uv pip compile -q --universal --python-version 3.11 --generate-hashes --no-header \
	    --no-emit-index-url --no-emit-find-links --extra $$part pyproject.toml -o requirements/$$part.txt || exit 1; \
	done
	@$(BIN)/uv pip compile -q --universal --python-version 3.11 --generate-hashes --no-header --no-emit-index-url \
	  --no-emit-find-links --extra docs --constraint requirements/dev.txt pyproject.toml -o requirements/docs.txt
	@cd tests/conformance/clients/python && $(CURDIR)/$(BIN)/uv pip compile -q --universal --python-version 3.11 \
	  --generate-hashes --no-header --no-emit-index-url --no-emit-find-links requirements.in -o requirements.txt

clean: ## Remove .venv and all build output
	rm -rf $(VENV) build dist

$(VENV)/bin/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "Rollbook needs Python 3.11 or newer; this is " + sys.version.split()[0] + ". Set PYTHON=/path/to/python3.11.")'
	@$(PYTHON) -m venv $(VENV)

$(VENV)/.demo: requirements/demo.txt pyproject.toml | $(VENV)/bin/python
	@echo "Installing the demo dependencies into $(VENV) ..."
	@test -e $(VENV)/.dev || $(BIN)/python -m pip install -q --require-hashes -r requirements/demo.txt
	@$(BIN)/python -m pip install -q --no-deps -e .
	@touch $@

$(VENV)/.dev: requirements/dev.txt pyproject.toml | $(VENV)/bin/python
	@echo "Installing the development dependencies into $(VENV) ..."
	@$(BIN)/python -m pip install -q --require-hashes -r requirements/dev.txt
	@$(BIN)/python -m pip install -q --no-deps -e .
	@touch $@

# The reference pages are generated from the code, so the build imports every program.
$(VENV)/.docs: requirements/docs.txt $(VENV)/.dev
	@echo "Installing MkDocs into $(VENV) ..."
	@$(BIN)/python -m pip install -q --require-hashes -r requirements/docs.txt
	@touch $@
