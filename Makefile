# The commands for development. CONTRIBUTING.md explains them; scripts/venv keeps the environments outside the checkout.
# macOS has Make 3.81, which ignores .SHELLFLAGS.
SHELL := /bin/bash -euo pipefail
.DEFAULT_GOAL := help
.PHONY: help setup setup-host demo check format test test-integration test-browser test-vm test-kvm test-cluster test-faults \
	counterparts test-deploy test-engines test-slow test-all test-release coverage mutate stress soak soak-apps bench docs site reference dist \
	release-check lock clean
MAKEFLAGS += --no-print-directory
DEV = venv="$$(scripts/venv dev)"; export PATH="$$venv/bin:$$PATH";
SEED ?= random
MINUTES ?= 90
SOAK_APPS = BLIXARD_TEST_SOAK_MINUTES=$(MINUTES) scripts/test --cases all soak -- -n 0 -s
TEST_DEPLOY = scripts/test --cases all deploy -- -n 0

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo "ARGS=… passes arguments to pytest, PYTHON=… selects the interpreter, BLIXARD_CACHE=… moves the cache."

setup: ## Create the development environment and print its path
	@scripts/venv dev

setup-host: ## Install the Debian packages of the slower tiers (needs root); TIERS=vm selects tiers
	@scripts/setup-host $(TIERS)

demo: ## Run one durable, sandboxed job for each source file of Python's standard library
	@venv="$$(scripts/venv demo)"; PATH="$$venv/bin:$$PATH" scripts/demo

check: ## Check formatting, lint, types, the direction of imports and the project rules
	@$(DEV) set -x; ruff format --check .; ruff check .; mypy; lint-imports
	@scripts/test check

format: ## Format the code and apply the linter's fixes
	@$(DEV) ruff format . && ruff check --fix .

test: ## Run unit tests, conformance suites and the main job end to end; needs only Python
	@scripts/test default -- $(ARGS)
	@echo "Other tiers: make test-integration, test-browser, test-vm, test-cluster, test-faults, counterparts, test-all"

test-integration: ## Test all other programs, the examples in the docs, and earlier releases
	@scripts/test integration -- $(ARGS)

test-browser: ## Test the dashboard; needs Chromium
	@scripts/test browser -- $(ARGS)

test-vm: ## Test virtual machines; needs QEMU
	@scripts/test vm -- $(ARGS)

test-kvm: ## Test QEMU and Firecracker with KVM, and the systemd units, in an emulated machine; needs root; not in CI
	@$(DEV) python -m tests.kvm.outer_guest $(ARGS)

test-cluster: ## Test clusters, then run the tests that need idle cores; needs cargo and root
	@scripts/test cluster alone -- $(ARGS)

test-faults: ## Kill and pause servers and workers under load
	@scripts/test faults -- $(ARGS)

counterparts: ## Test with third-party programs
	@scripts/test counterparts -- $(ARGS)

test-deploy: ## Test the image, the Compose file and the Helm chart; needs Podman, cargo and root; not in CI
	@$(TEST_DEPLOY) $(ARGS)

test-engines: ## Test Compose on Docker Engine and the chart on a kubelet, in an emulated machine; needs root; not in CI
	@scripts/test --cases all engines -- -n 0 -v $(ARGS)

# Tiers that mostly wait share a session with another, so that the cores stay busy.
SLOW_TIERS = integration+browser+vm cluster+faults+counterparts alone

test-slow: ## Run the tiers of CI except that of `make test`; THIRD=1, 2 or 3 runs what CI does on one day
	@scripts/test $(SLOW_TIERS) $(if $(filter-out all,$(THIRD)),-- --third=$(THIRD))

test-all: ## Run every tier except those of `make test-release`, `make test-kvm`, `make test-engines` and `make soak-apps`
	@scripts/test default $(SLOW_TIERS)

test-release: ## Run the repetitions and matrix cells that CI leaves out; needs cargo and root
	@scripts/test --cases release default+$(SLOW_TIERS) -- $(ARGS) || failed=1; \
		$(if $(ARGS),,$(TEST_DEPLOY) || failed=1; scripts/test-versions;) exit $${failed:-0}

coverage: ## Measure branch coverage with subprocesses into build/coverage; TIERS=… selects other tiers
	@rm -rf build/coverage; scripts/test --coverage $(or $(TIERS),default+integration) -- $(ARGS) || failed=1; \
		PATH="$$(scripts/venv coverage)/bin:$$PATH"; coverage combine --quiet; coverage report; coverage html; \
		exit $${failed:-0}

mutate: ## Check that the tests notice 40 random omissions in the code; see ARGS=--help; needs bubblewrap; not in CI
	@$(DEV) exec python -m tests.mutation $(if $(filter-out random,$(SEED)),--seed $(SEED)) $(ARGS)

stress: ## Repeat the changed test files ten times beside two busy loops; BASE=… selects the commit to compare with
	@scripts/stress $(ARGS)

soak: ## Run the randomized tests for hours with new seeds, then soak-apps; SEED=N repeats a run; needs cargo and root
	@BLIXARD_TEST_SEED=$(SEED) BLIXARD_TEST_CLUSTER_FAULTS=long BLIXARD_TEST_TEAM_SECONDS=3600 \
		scripts/test --cases all default integration cluster+faults alone -- $(ARGS) || failed=1; \
		$(if $(ARGS),,$(SOAK_APPS);) exit $${failed:-0}

soak-apps: ## Run applications on an aged cluster through an upgrade, deploys and faults, for MINUTES=90; needs cargo and root
	@$(SOAK_APPS) $(ARGS)

bench: ## Measure Blixard and its peers, and print the tables of the benchmarks page; see ARGS=--help
	@$(DEV) exec python -m benches $(ARGS)

docs: reference site ## Regenerate the reference, build the site, and run the examples in the docs
	@$(DEV) pytest -q -n 4 --dist load tests/integration/test_docs.py

site: ## Build the searchable documentation site into build/site; a broken link fails the build
	@venv="$$(scripts/venv docs)"; rm -rf build/site; "$$venv/bin/sphinx-build" --quiet --fail-on-warning --fresh-env \
		--jobs auto --conf-dir docs/site --doctree-dir build/doctrees . build/site
	@echo "Open build/site/index.html"

reference: ## Regenerate CONFIGURATION.md, config/default.toml, schema.sql and the generated parts of docs/reference
	@$(DEV) scripts/reference

dist: ## Build the wheel, the source distribution and a wheel of the cluster's store into dist/
	@$(DEV) scripts/dist

release-check: ## Run the steps that every release needs, or continue them; see ARGS=--help; needs cargo and root
	@$(DEV) exec scripts/release-check $(ARGS)

lock: ## Pin the newest versions of all dependencies in scripts/constraints.txt
	@scripts/lock

clean: ## Remove caches and build output from the checkout
	@rm -rf build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache .coverage
	@find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
