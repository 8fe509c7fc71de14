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

.PHONY: help check ci test-lives test-promises test-release test-release-frameworks test-slow test-dependencies picture newest-torch test-newest-torch test-old-torches test-frameworks test-nfs demo test test-parts test-core test-system test-platforms test-kept-wrappers test-cuda test-all test-signals-ignored test-python310 test-python313 test-python314 test-tutorial test-finetune test-packages test-wheel matrix lint proto docs manifests site bench bench-programs bench-month lease-schedules stop-schedules sim transcripts chaos audit clean

# Many container images set this variable. Each process would then compile the source of this checkout again.
unexport PYTHONDONTWRITEBYTECODE

INSTALL = $(BIN)/python -m pip install --disable-pip-version-check $(PIP_FLAGS) $(CONSTRAINTS)

$(BIN)/pip:
	$(PYTHON) -m venv $(VENV)

$(VENV)/.installed-demo: pyproject.toml constraints.txt | $(BIN)/pip
	@echo "Installing rendezvousd, torch and scikit-learn in $(VENV). The first time, this takes a few minutes."
	$(INSTALL) '$(TORCH)' --editable '.[torch,demo]'
	@touch $@

$(VENV)/.installed: pyproject.toml constraints.txt | $(BIN)/pip
	@echo "Installing rendezvousd, torch and the test tools in $(VENV). The first time, this takes a few minutes."
	$(INSTALL) --quiet --no-compile '$(TORCH)' --editable '.[torch,demo,dev,docs,trainers]'
	$(INSTALL) --quiet --no-compile --no-deps torchx
	$(BIN)/python -m tests.warm_up
	@touch $@ $(VENV)/.installed-demo

# --- Start

help:  # list the targets whose comment begins with ##
	@awk -F ':.*## ' '/^[a-z0-9-]+:[^#]*## / { printf "  %-14s%s\n", $$1, $$2 }' Makefile
	@echo
	@echo "tests/README.md and the Makefile describe the other targets."

demo: $(VENV)/.installed-demo  ## train on two nodes, kill a worker and a node, and recover
	$(BIN)/python examples/demo.py

# --- Test

# Most tests wait for processes, so several fit on each core. The short ones come last and fill the gaps.
JOBS ?= 6
PYTEST = $(BIN)/python -m pytest --dist loadgroup --durations=10 $(WITH_JOURNAL)
WITH_JOURNAL = --record=build/durations.jsonl
FOLDERS = tests/e2e tests/docs tests/wire tests/sim tests/transcripts tests/unit

# The decisions of the daemon, of the launcher and of the catalogue. None needs a process.
PURE_CORES = tests/unit/daemon/core tests/unit/node/agent tests/sim/test_shards.py \
  $(foreach name,choice owner recognition,tests/unit/rescue/identity/test_$(name).py)

check: lint  ## lint, and test the pure cores, in about a minute
	$(BIN)/python -m pytest --quiet -n 2 -m 'not deep and not slow and not system' $(PURE_CORES)

# tests/targets.py decides which of the next targets runs a case.
test: $(VENV)/.installed  ## test each main feature, in about 6 minutes on two cores; needs no root and no other programs
	$(PYTEST) -n $(JOBS) --target=test $(FOLDERS) tests/chaos

ci:  ## run all stages of CI, in under an hour on two cores; needs root and micromamba
	.ci/run

PART_TARGETS = test-daemon test-launcher test-worker test-rescue test-project
.PHONY: $(PART_TARGETS)
$(PART_TARGETS): test-%: $(VENV)/.installed  # run the further tests of one part; needs no root either
	$(PYTEST) -n $(JOBS) --target=$* $(FOLDERS) tests/chaos

test-parts: $(VENV)/.installed  ## run the further tests of all parts: test-daemon, -launcher, -worker, -rescue and -project
	$(PYTEST) -n $(JOBS) $(PART_TARGETS:test-%=--target=%) $(FOLDERS) tests/chaos

test-core: $(VENV)/.installed  # delete the optional parts from a copy, and test the core there
	$(BIN)/python -m tests.core_alone

HELM = build/helm/bin/helm
$(HELM):
	micromamba create --quiet --yes --prefix '$(abspath build/helm)' --channel conda-forge kubernetes-helm=4

WEED = build/seaweedfs/bin/weed
$(WEED):
	micromamba create --quiet --yes --prefix '$(abspath build/seaweedfs)' --channel conda-forge seaweedfs

.PHONY: azurite
azurite:  # install the emulator of Azure's storage in build/; needs npm
	npm install --silent --no-audit --no-fund --ignore-scripts --prefix build/azurite azurite

# Chaos has limits for pauses of the training, so it does not share the machine with other tests.
test-system: $(VENV)/.installed $(WEED) $(HELM)  # run the tests that need root or the programs that .ci/run installs
	$(PYTEST) -n 4 --target=system --no-skips $(FOLDERS)
	$(PYTEST) -n 2 --target=system --no-skips tests/chaos

test-lives: $(VENV)/.installed  # run fixed seeds of drawn programs and faults under --rescue
	$(PYTEST) -m '$(LIVES)' tests/lives
LIVES = not slow
test-all: LIVES =

LAST_RELEASE = $(shell ls tests/releases | grep '^[0-9]' | sort --version-sort | tail -n 1)
test-promises: $(VENV)/.installed  # upgrade from the last release, and test the promises and features that have only slow cases; needs root
	$(PYTEST) -n 4 --no-skips \
	  'tests/e2e/daemon/test_upgrade.py::test_workers_train_on_while_their_etcd_daemon_is_upgraded[$(LAST_RELEASE)]' \
	  'tests/e2e/daemon/test_rotation.py::test_a_job_trains_on_while_everything_is_replaced[short]' \
	  'tests/wire/test_extremes.py::test_no_field_of_a_report_harms_another_job' \
	  'tests/e2e/node/test_late_seats.py::test_a_node_joins_and_returns_while_the_other_trains' \
	  'tests/e2e/node/test_first_minute.py::test_workers_get_an_interface_that_works_if_the_name_leads_to_one_that_does_not' \
	  'tests/unit/rescue/drivers/trainer/test_data.py::test_persistent_processes_keep_the_data_of_the_first_epoch' \
	  'tests/unit/integrations/test_lightning_reloads.py::test_a_loader_may_serve_several_epochs[epoch]'

test-release: $(VENV)/.installed $(WEED) $(HELM) test-release-frameworks  ## run the slow cases in tests/release.txt, and the other fixed lives; needs root
	$(PYTEST) -n 4 --target=release --no-skips $(FOLDERS)
	$(PYTEST) -n 2 --target=release --no-skips tests/chaos
	$(PYTEST) -m slow tests/lives

# PARTS chooses some of them. Each part fits the six hours of a job on GitHub.
PARTS ?= rescue jobs others chaos packages
SLOW = $(PYTEST) -m slow -o faulthandler_timeout=0
JOURNAL ?= build/slow-journal.jsonl
.PHONY: slow-rescue slow-jobs slow-others slow-chaos slow-packages
test-slow:  # run all slow cases, in hours; needs root. CONTINUE=1 leaves out those that have passed
	if [ '$(CONTINUE)' != 1 ] && [ -f '$(JOURNAL)' ]; then mv '$(JOURNAL)' '$(JOURNAL).old'; fi
	$(MAKE) --keep-going $(PARTS:%=slow-%) WITH_JOURNAL="--journal='$(JOURNAL)'"
slow-rescue: $(VENV)/.installed-packages newest-torch $(WEED)
	$(SLOW) -n 3 tests/e2e/rescue
slow-jobs: $(VENV)/.installed-packages
	$(SLOW) -n 3 tests/e2e --ignore=tests/e2e/rescue
slow-others: $(VENV)/.installed-packages
	$(SLOW) -n 3 $(filter-out tests/e2e,$(FOLDERS))
slow-chaos: $(VENV)/.installed-packages
	$(SLOW) -n 2 tests/chaos
	$(SLOW) tests/lives
slow-packages: CUDA_CASES = slow
slow-packages: KEPT_TESTS += tests/e2e/inprocess/test_soak.py
slow-packages: test-packages test-frameworks test-release-frameworks test-kept-wrappers test-cuda

# Takes hours. New seeds, at least ten times as many simulated histories as `make test`, and all cases of failover.
NEW_SEED := $(or $(SEED),$(shell date +%s))
test-all lease-schedules stop-schedules: export SEED = $(NEW_SEED)
test-all: $(VENV)/.installed-packages test-signals-ignored test-lives test-newest-torch test-old-torches test-cuda  # run all tests, also the slow ones; chaos needs root
	SEEDS=20000 HUNT=5000 SCHEDULES=200000 $(PYTEST) -n 3 --timeout=7200 -o faulthandler_timeout=0 $(FOLDERS)
	$(PYTEST) -n 2 -o faulthandler_timeout=0 tests/chaos
	$(MAKE) chaos MINUTES=10

# nohup, background jobs of a shell and some CI runners start programs with these signals ignored.
test-signals-ignored: $(VENV)/.installed  # run some tests with SIGINT, SIGQUIT and SIGHUP ignored
	trap '' INT QUIT HUP; $(PYTEST) -n 3 tests/unit/project/test_signal_state.py \
	  tests/wire/test_daemon.py tests/e2e/node/test_signals.py tests/e2e/bare/test_zygote_fidelity.py \
	  -m 'not slow' -k 'not test_zygote_fidelity or interrupts_itself or hangs'

test-tutorial: $(VENV)/.installed  # follow docs/tutorial.md in a shell
	$(BIN)/python -m pytest --no-skips tests/docs/test_tutorial.py

# --- Test with other versions, packages and platforms

# Beside the usual torch, with the other packages of the usual environment. Only imported modules are compiled.
NEW_TORCH := build/torch-$(shell sed -n 's/^torch==//p' requirements-newest-torch.txt)
WITH_NEW_TORCH = PYTHONPATH='$(abspath $(NEW_TORCH))'
$(NEW_TORCH)/.installed: | $(BIN)/pip
	$(BIN)/python -m pip install --quiet --disable-pip-version-check $(PIP_FLAGS) --no-compile --upgrade --target $(NEW_TORCH) \
	  --requirement requirements-newest-torch.txt
	PYTHONPATH=$(NEW_TORCH) $(BIN)/python -S -W ignore -c 'import torch._dynamo, torch.distributed.fsdp'
	@touch $@

newest-torch: $(NEW_TORCH)/.installed  # install the newest torch and its torchvision in build/ (5 GB)

test-kept-wrappers: $(VENV)/.installed newest-torch  # test DDP wrappers that outlive a round, which need torch 2.14 or newer (5 GB)
	$(WITH_NEW_TORCH) $(PYTEST) --no-skips -k kept $(KEPT_TESTS)
KEPT_TESTS = tests/unit/inprocess/test_kept_group.py tests/e2e/inprocess/test_inprocess.py
test-all: KEPT_TESTS += tests/e2e/inprocess/test_soak.py

test-newest-torch: test-kept-wrappers  # test what depends on the version of torch, with the newest one (5 GB); needs c++
	$(WITH_NEW_TORCH) $(PYTEST) -n 3 --no-skips -m 'not slow' tests/unit/node/cli/test_options.py tests/unit/compat/test_torch_private.py \
	  tests/e2e/torchrun/test_plugin.py::test_two_nodes_of_two_workers \
	  tests/e2e/torchrun/test_extras.py::test_workers_run_on_the_cpus_that_torch_selects \
	  tests/cuda/test_root_causes.py::test_after_the_timeout_the_rank_that_has_not_entered_the_collective_is_named \
	  tests/cuda/test_root_causes.py::test_a_hang_names_the_rank_in_its_loader_and_not_the_one_that_logs \
	  'tests/cuda/test_inprocess.py::test_survivors_keep_their_state_if_the_new_worker_dies_too[init]' \
	  tests/cuda/test_start.py::test_the_zygote_does_not_keep_nvml_initialised

build/frameworks/.installed: requirements-frameworks.txt
build/torchtitan-0.4/.installed: requirements-torchtitan.txt
build/frameworks/.installed build/torchtitan-0.4/.installed: | $(BIN)/pip
	rm -rf $(@D)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check $(PIP_FLAGS) --no-compile --no-deps --use-pep517 --target $(@D) --requirement $^
	@touch $@

# torchtitan needs Triton, which is installed only with the newest torch.
FRAMEWORKS = $(VENV)/.installed newest-torch build/frameworks/.installed
WITH_FRAMEWORKS = PYTHONPATH='$(abspath $(NEW_TORCH)):$(abspath build/frameworks)'
test-frameworks: $(FRAMEWORKS)  # rescue torchtitan, and a trainer with DeepSpeed (5 GB); needs c++
	$(WITH_FRAMEWORKS) $(PYTEST) -n 2 --no-skips \
	  'tests/e2e/rescue/test_shards.py::test_a_kill_changes_no_training_of_torchtitan' \
	  'tests/e2e/rescue/test_shards.py::test_a_kill_changes_no_trainer_with_deepspeed'

test-release-frameworks: $(FRAMEWORKS) build/torchtitan-0.4/.installed  # run the cases of the release's list that need those frameworks
	$(WITH_FRAMEWORKS) $(PYTEST) -n 2 --target=release-frameworks --no-skips tests/cuda tests/e2e

# The last torch in which "nccl" is the older backend. The newest one does not have that backend.
OLD_NCCL_TORCH = build/torch-2.14.1
$(OLD_NCCL_TORCH)/.installed: | $(BIN)/pip
	$(BIN)/python -m pip install --quiet --disable-pip-version-check $(PIP_FLAGS) --no-compile --upgrade --target $(OLD_NCCL_TORCH) torch==2.14.1
	@touch $@

test-cuda: $(VENV)/.installed newest-torch $(OLD_NCCL_TORCH)/.installed  # test both NCCL backends of torch on stand-in GPUs, and on real ones (10 GB); needs c++
	$(WITH_NEW_TORCH) $(PYTEST) -n 2 -m '$(CUDA_CASES)' tests/cuda
	PYTHONPATH='$(abspath $(OLD_NCCL_TORCH))' $(PYTEST) -n 2 -m '$(CUDA_CASES)' tests/cuda tests/unit/compat
CUDA_CASES = not slow
test-all: CUDA_CASES =

test-platforms: $(VENV)/.installed $(HELM)  # install Slurm and Kubernetes, and run deploy/ on them; needs root
	tests/platforms/install.sh build/kubernetes
	PATH="$(abspath build/kubernetes/bin):$$PATH" $(PYTEST) --no-skips tests/platforms

test-nfs: $(VENV)/.installed  # run the tests of the folder on NFS 3 and 4.2, in a User Mode Linux guest; needs root
	tests/platforms/nfs.sh $(abspath $(BIN))/python

# From conda-forge, as many users have them. PyPI's torch would also bring several GB of CUDA libraries.
# The arguments are the versions of Python and of torch, and further packages.
define CONDA_ENV
rm -rf $(@D)
micromamba create --quiet --yes --no-pyc --prefix '$(abspath $(@D))' --channel conda-forge python=$(1) 'pytorch=$(2)=cpu_generic*' numpy pip
$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile $(PIP_FLAGS) --editable . \
  'pytest==9.0.*' pytest-timeout pytest-xdist hypothesis psutil $(3)
@touch $@
endef

build/python3.%/.installed: pyproject.toml
	$(call CONDA_ENV,3.$*,2.10,$(WITH_3.$*))
WITH_3.13 = $(shell grep -E '^(accelerate|pytorch-lightning|transformers)==' constraints.txt)
WITH_3.10 = pandas omegaconf
WITH_3.14 = $(WITH_3.10)

# These depend on bytecode, frames, the layout of classes or the code of the standard library.
OF_THE_INTERPRETER = tests/unit/observer/test_live_variables.py tests/unit/observer/test_global_state.py tests/unit/observer/test_carried_state.py \
  tests/unit/rescue/drivers/loop/test_loops.py tests/unit/rescue/test_os_functions.py tests/unit/compat

test-python310: build/python3.10/.installed  # recover a job of two nodes on conda's Python 3.10, and test what depends on it; needs micromamba
	$(<D)/bin/python -m pytest -n 2 -m 'not slow' $(OF_THE_INTERPRETER)
	$(<D)/bin/python -m pytest --no-skips tests/e2e/node/test_oldest_python.py \
	  tests/e2e/node/test_wrap.py::test_code_after_a_launch_in_the_process_runs_as_under_torch \
	  tests/e2e/torchrun/test_plugin.py::test_two_nodes_of_two_workers \
	  'tests/e2e/inprocess/test_inprocess.py::test_a_blocked_collective_ends_and_no_other_socket_does[hidden]'

test-python313: build/python3.13/.installed  # rescue a loop, both trainers and FSDP2 on conda's Python 3.13; needs micromamba
	$(<D)/bin/python -m pytest --no-skips tests/unit/compat
	$(<D)/bin/python -m pytest -n 2 --no-skips tests/e2e/rescue/test_rescue.py::test_a_kill_changes_no_kind_of_training \
	  'tests/e2e/rescue/test_shards.py::test_kills_change_no_sharded_loop[2-fsdp2]'

test-python314: build/python3.14/.installed  # test what depends on the interpreter, on conda's Python 3.14; needs micromamba
	$(<D)/bin/python -m pytest -n 2 -m 'not slow' $(OF_THE_INTERPRETER)
	$(<D)/bin/python -m pytest --no-skips 'tests/unit/rescue/data/test_loader_processes.py::test_a_persistent_stream_goes_on_in_processes_that_are_not_forked[forkserver]'

test-finetune: $(VENV)/.installed-packages  # fine-tune models from the Hugging Face hub through kills, and export their saved steps
	$(BIN)/python -m pytest tests/e2e/rescue/test_finetune.py
	$(BIN)/python -m pytest --no-skips tests/e2e/rescue/test_finetune_steps.py

INSTALL_OLD = $(BIN)/python -m pip install --disable-pip-version-check $(PIP_FLAGS) --quiet --no-deps --upgrade --target
BESIDE_4 = huggingface_hub==0.36.2 peft==0.15.2 kernels==0.9.0 datasets==3.6.0
$(VENV)/.installed-packages: $(VENV)/.installed
	$(INSTALL) --quiet --editable '.[packages]'
	$(INSTALL) --quiet --no-deps --upgrade --target build/packages timm torchtitan==0.2.2
	$(INSTALL) --quiet --no-deps --upgrade --target build/torchtitan-0.3 torchtitan==0.3.0 torch_checkpointing spmd_types==0.2.3
	$(INSTALL_OLD) build/transformers-4.52 transformers==4.52.4 tokenizers==0.21.4 accelerate==1.7.0 $(BESIDE_4)
	$(INSTALL_OLD) build/transformers-4.57 transformers==4.57.6 tokenizers==0.22.2 $(BESIDE_4)
	@touch $@

# The versions that docs/curves.md names. In .venv, each Trainer of Transformers 4 would report to MLflow.
build/loggers/.installed: | $(BIN)/pip
	$(BIN)/python -m pip install --quiet --disable-pip-version-check $(PIP_FLAGS) --no-compile --no-warn-conflicts --upgrade --target $(@D) \
	  mlflow-skinny==3.19.0 tensorboard==2.22.0 wandb==0.32.0
	@touch $@

# timm and torchtitan need torchvision and Triton, which only the newest torch has beside it.
WITH_PACKAGES = PYTHONPATH='$(abspath $(NEW_TORCH)):$(abspath build/packages)'

test-packages: $(VENV)/.installed-packages newest-torch build/frameworks/.installed build/torchtitan-0.4/.installed build/loggers/.installed  # compare the learned packages in forked workers and in new Pythons, and test the loggers
	$(WITH_PACKAGES) $(PYTEST) --no-skips tests/e2e/bare/test_learned_packages.py tests/chaos/test_month.py \
	  tests/e2e/rescue/test_shards.py::test_seeded_faults_change_no_training_of_torchtitan \
	  $(foreach name,timm torchtitan,'tests/e2e/api/test_killed_saves.py::test_no_finished_save_is_lost_and_no_torn_one_is_loaded[$(name)-30]')
	$(PYTEST) --no-skips tests/e2e/rescue/test_layouts.py
	PYTHONPATH='$(abspath build/loggers)' $(PYTEST) --no-skips tests/e2e/rescue/test_curves.py

test-wheel: $(VENV)/.installed  # build the packages, install them in a new environment, and run the tests there
	$(BIN)/python -m tests.installed

test-dependencies: $(VENV)/.installed  # install the wheel without constraints.txt, as users do, and test what uses its dependencies
	$(BIN)/python -m tests.unpinned

# The oldest Python, torch, grpcio and protobuf that pyproject.toml accepts.
build/oldest/.installed: pyproject.toml
	$(call CONDA_ENV,3.10,2.4.1,'grpcio==1.62.*' 'protobuf==4.25.*')

# The versions between the columns of the matrix that conda-forge has.
OLD_TORCHES = 2.5 2.6 2.7 2.8 2.9
build/old-torch-%/.installed: pyproject.toml
	$(call CONDA_ENV,3.10,$*)

test-old-torches: $(OLD_TORCHES:%=build/old-torch-%/.installed)  # look for the private names that workers use in torch 2.5 to 2.9; needs micromamba
	for it in $(^D); do $$it/bin/python -m pytest --no-skips tests/unit/compat || exit; done

# CELLS='3.13 newest:deepspeed': only this environment and this cell. Only their environments are installed.
CELLS ?= default 3.13 3.10 3.14 oldest newest 3.12
MATRIX_oldest = build/oldest/.installed
MATRIX_newest = $(VENV)/.installed-packages newest-torch
MATRIX_NAMES = $(foreach it,$(CELLS),$(firstword $(subst :, ,$(it))))
MATRIX_NEEDS = $(foreach it,$(MATRIX_NAMES),$(MATRIX_$(it))) $(patsubst %,build/python%/.installed,$(filter 3.%,$(MATRIX_NAMES)))
matrix: $(VENV)/.installed $(MATRIX_NEEDS)  # test each feature with several Pythons and torches; writes tests/matrix.md; needs micromamba
	$(BIN)/python -m tests.matrix $(CELLS)

# --- Search for faults

MINUTES ?= 60
SEED ?=

chaos: $(VENV)/.installed  # cause random faults in a real job for MINUTES (60), from SEED; needs root
	$(BIN)/python -m tests.chaos soak --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

lease-schedules: $(VENV)/.installed  # run 200,000 schedules of --on-daemon-loss=stop (15 minutes)
	SCHEDULES=200000 $(BIN)/python -m pytest -s --timeout=0 -o faulthandler_timeout=0 tests/sim/test_worker_lease.py -k beside

stop-schedules: $(VENV)/.installed  # run 100,000 schedules of an agreed stop (10 minutes)
	SCHEDULES=100000 $(BIN)/python -m pytest -s --timeout=0 -o faulthandler_timeout=0 tests/sim/test_agreed_stop.py -k whatever

# SEEDS=20000: the number of new seeds. SEED=7: one seed, with its history. FIRST=7: the first seed.
sim: $(VENV)/.installed  # run whole clusters in simulated time
	$(BIN)/python -m tests.sim.world $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),2000) $(if $(FIRST),--first $(FIRST)))

# --- Write the documentation

transcripts: $(VENV)/.installed  # write docs/transcripts again, after a change of the daemon
	$(BIN)/python -m tests.transcripts

docs: $(VENV)/.installed  ## write the reference pages again, after a change of an option, a docstring or a metric
	$(BIN)/python -m tests.docs.reference

manifests: $(HELM)  # write deploy/kubernetes/daemon again, after a change of the chart; needs micromamba
	PATH="$(abspath build/helm/bin):$$PATH" deploy/helm/render.sh deploy/kubernetes/daemon

site: $(VENV)/.installed  # build the documentation as a site, in build/site; a broken link fails the build
	$(BIN)/python -m sphinx --quiet --fail-on-warning --builder=html --conf-dir=docs/site . build/site

picture: $(VENV)/.installed  # take docs/page.png again, from a real job with --rescue; needs chromium
	PICTURE=docs/page.png $(BIN)/python -m pytest --no-skips tests/docs/test_picture.py

# --- Measure

bench: bench-programs  ## compare the speed with torchrun and an echo server (100 minutes)
	$(BIN)/python -m tests.bench all

bench-programs: $(VENV)/.installed-packages newest-torch  # only the public programs: their restarts, and the cost of a failure (an hour); needs root
	$(WITH_PACKAGES) $(BIN)/python -m tests.bench failure sft torchtitan deepspeed --repeat 2

bench-month: $(VENV)/.installed-packages newest-torch  # run two public programs through a month of failures, and draw the README's plot (2.5 hours); needs root
	$(WITH_PACKAGES) $(BIN)/python -m tests.bench month --plot docs/month.svg

# --- Maintain

lint: $(VENV)/.installed  # check format, style, types and import contracts
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

proto:  # generate rendezvousd/v1 and rendezvousd/etcd_pb from proto/
	proto/generate.sh

# In its own environment, because its packages are not ours.
audit:  # look for known vulnerabilities in the installed packages; says so if they were not audited
	test -x $(VENV)-audit/bin/pip-audit || { $(PYTHON) -m venv $(VENV)-audit && $(VENV)-audit/bin/pip install --quiet pip-audit; }
	$(VENV)-audit/bin/python tests/audit.py

clean:  ## remove the environments, build/, dist/ and the caches
	rm -rf $(VENV) $(VENV)-audit build dist .mypy_cache .ruff_cache .hypothesis
