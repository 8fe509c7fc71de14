# `make demo` and `make test` set up a fresh machine. They create a virtual environment in .venv and install
# everything there. They change nothing else on the machine.

.DEFAULT_GOAL := help

PYTHON ?= python3
# The version of torch, 2.4 or newer. Another version: make test TORCH=torch==2.9.1 CONSTRAINTS=
# The CPU-only build: make demo PIP_FLAGS='--extra-index-url https://download.pytorch.org/whl/cpu'
TORCH ?= torch==2.13.0
# Some of the pinned versions do not exist for Python 3.10.
CONSTRAINTS ?= $(if $(filter 3.10.%,$(shell $(PYTHON) --version)),,--constraint constraints.txt)
PIP_FLAGS ?=
VENV ?= .venv
BIN := $(VENV)/bin

.PHONY: help demo gpu-check check test test-slow ci lint proto docs site sim chaos bench clean

# Many container images set this variable. Each process would then compile the source of this checkout again.
unexport PYTHONDONTWRITEBYTECODE

INSTALL = $(BIN)/python -m pip install --disable-pip-version-check $(PIP_FLAGS) $(CONSTRAINTS)

$(BIN)/pip:
	$(PYTHON) -m venv $(VENV)

$(VENV)/.installed-demo: pyproject.toml constraints.txt | $(BIN)/pip
	@echo "Installing rendezvousd, torch and Transformers in $(VENV). The first time, this takes a few minutes."
	$(INSTALL) --quiet '$(TORCH)' --editable '.[torch,demo]'
	@touch $@

$(VENV)/.installed: pyproject.toml constraints.txt rendezvousd/common/releases.py | $(BIN)/pip
	@echo "Installing rendezvousd, torch and the test tools in $(VENV). The first time, this takes a few minutes."
	$(INSTALL) --quiet --no-compile '$(TORCH)' --editable '.[torch,demo,dev,docs,trainers]'
	$(INSTALL) --quiet --no-compile --no-deps torchx
	$(BIN)/python -m tests.support.warm_up
	@touch $@ $(VENV)/.installed-demo

help:  ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:[^#]*## / { printf "  %-11s%s\n", $$1, $$2 }' Makefile

demo: $(VENV)/.installed-demo  ## train through a crash, a hang, a lost node and a new one
	$(BIN)/python examples/demo.py

gpu-check:  ## try the main features on one GPU or two, with the torch of the active Python; ROWS chooses some
	$(PYTHON) examples/gpu_check/check.py $(ROWS)

# The decisions of the daemon, of the launcher and of the catalogue. None needs a process.
PURE_CORES = tests/daemon/unit/core tests/node/unit/agent tests/rescue/unit/worker/identity

check: lint  ## lint, and test the pure cores, in about a minute
	$(BIN)/python -m pytest --quiet -n 2 -m 'not slow and not system' $(PURE_CORES)

# Most tests wait for processes, so several fit on each core.
JOBS ?= 6
PYTEST = $(BIN)/python -m pytest -n $(JOBS) --dist loadgroup --durations=10 --record=build/durations.jsonl
# Only these files are imported, because each of the JOBS processes would import all others too.
SMOKE_FILES = $(shell grep --recursive --files-with-matches --include='test_*.py' mark.smoke tests | sort)

test: $(VENV)/.installed  ## test each main feature, in about 6 minutes; with PART=rescue, all of tests/rescue that is not slow
ifdef PART
	$(PYTEST) -m 'not slow and not system' tests/$(PART)
else
	$(PYTEST) -m 'smoke and not slow and not system' $(SMOKE_FILES)
endif

test-slow:  ## run the slow cases, in hours; needs root. PART chooses a part, and CONTINUE=1 leaves out what has passed
	.ci/run slow

ci:  ## run the stages of CI, in about 65 minutes on two cores; needs root and micromamba
	.ci/run

lint: $(VENV)/.installed  ## check format, style, types and import contracts
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

proto:  ## generate the code of the messages in proto/
	proto/generate.sh

docs: $(VENV)/.installed  ## write the reference pages and the transcripts again, from the programs
	$(BIN)/python -m tests.project.docs.reference
	$(BIN)/python -m tests.daemon.transcripts
	$(BIN)/python -m tests.node.differential.intended

site: $(VENV)/.installed  ## build the manual as a site, in build/site; a broken link fails the build
	$(BIN)/python -m sphinx --quiet --fail-on-warning --builder=html --conf-dir=docs/site . build/site

sim: $(VENV)/.installed  ## run SEEDS (2000) clusters in simulated time, from FIRST; or one SEED, with its history
	$(BIN)/python -m tests.sim.world $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),2000) $(if $(FIRST),--first $(FIRST)))

chaos: $(VENV)/.installed  ## cause random faults in a real job for MINUTES (60), from SEED; needs root
	$(BIN)/python -m tests.chaos soak --minutes $(or $(MINUTES),60) $(if $(SEED),--seed $(SEED))

bench:  ## compare the speed with torchrun and an echo server, in 100 minutes; needs root
	.ci/run bench

clean:  ## remove the environments, build/, dist/ and the caches
	rm -rf $(VENV) $(VENV)-audit build dist .mypy_cache .ruff_cache .hypothesis
