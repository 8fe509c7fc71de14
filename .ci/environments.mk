# The further Pythons, torches, packages and programs that the stages of .ci/run install in build/.

include Makefile

INSTALL_BESIDE = $(BIN)/python -m pip install --quiet --disable-pip-version-check $(PIP_FLAGS) --upgrade

# --- Beside the usual torch, with the other packages of the usual environment. Only imported modules are compiled.

NEW_TORCH := build/torch-$(shell sed -n 's/^torch==//p' requirements-newest-torch.txt)
$(NEW_TORCH)/.installed: | $(BIN)/pip
	$(INSTALL_BESIDE) --no-compile --target $(@D) --requirement requirements-newest-torch.txt
	PYTHONPATH=$(@D) $(BIN)/python -S -W ignore -c 'import torch._dynamo, torch.distributed.fsdp'
	@touch $@

# The last torch in which "nccl" is the older backend. The newest one does not have that backend.
build/torch-2.14.1/.installed: | $(BIN)/pip
	$(INSTALL_BESIDE) --no-compile --target $(@D) torch==2.14.1
	@touch $@

build/frameworks/.installed: requirements-frameworks.txt
build/torchtitan-0.4/.installed: requirements-torchtitan.txt
build/frameworks/.installed build/torchtitan-0.4/.installed: | $(BIN)/pip
	rm -rf $(@D)
	$(INSTALL_BESIDE) --no-compile --no-deps --use-pep517 --target $(@D) --requirement $^
	@touch $@

BESIDE_4 = huggingface_hub==0.36.2 peft==0.15.2 kernels==0.9.0 datasets==3.6.0
$(VENV)/.installed-packages: $(VENV)/.installed
	$(INSTALL) --quiet --editable '.[packages]'
	$(INSTALL) --quiet --no-deps --upgrade --target build/packages timm torchtitan==0.2.2
	$(INSTALL) --quiet --no-deps --upgrade --target build/torchtitan-0.3 torchtitan==0.3.0 torch_checkpointing spmd_types==0.2.3
	$(INSTALL_BESIDE) --no-deps --target build/transformers-4.52 transformers==4.52.4 tokenizers==0.21.4 accelerate==1.7.0 $(BESIDE_4)
	$(INSTALL_BESIDE) --no-deps --target build/transformers-4.57 transformers==4.57.6 tokenizers==0.22.2 $(BESIDE_4)
	@touch $@

# The versions that docs/frameworks/wandb-and-tensorboard.md names. In .venv, each Trainer of Transformers 4 would report to MLflow.
build/loggers/.installed: | $(BIN)/pip
	$(INSTALL_BESIDE) --no-compile --no-warn-conflicts --target $(@D) mlflow-skinny==3.19.0 tensorboard==2.22.0 wandb==0.32.0
	@touch $@

# --- From conda-forge, as many users have them. PyPI's torch would also bring several GB of CUDA libraries.

# The arguments are the versions of Python and of torch, and further packages. The environments share micromamba's
# cache, so one is created at a time.
define CONDA_ENV
rm -rf $(@D)
flock .ci/environments.mk micromamba create --quiet --yes --no-pyc --prefix '$(abspath $(@D))' --channel conda-forge python=$(1) 'pytorch=$(2)=cpu_generic*' numpy pip
$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile $(PIP_FLAGS) --editable . \
  'pytest==9.0.*' pytest-timeout pytest-xdist hypothesis psutil $(3)
@touch $@
endef

build/python3.%/.installed: pyproject.toml
	$(call CONDA_ENV,3.$*,2.10,$(WITH_3.$*))
WITH_3.13 = $(shell grep -E '^(accelerate|pytorch-lightning|transformers)==' constraints.txt)
WITH_3.10 = pandas omegaconf
WITH_3.14 = $(WITH_3.10)

# The oldest Python, torch, grpcio and protobuf that pyproject.toml accepts.
build/oldest/.installed: pyproject.toml
	$(call CONDA_ENV,3.10,2.4.1,'grpcio==1.62.*' 'protobuf==4.24.*')

build/old-torch-%/.installed: pyproject.toml
	$(call CONDA_ENV,3.10,$*)

# --- Programs

build/helm/bin/helm:
	micromamba create --quiet --yes --prefix '$(abspath build/helm)' --channel conda-forge kubernetes-helm=4

build/seaweedfs/bin/weed:
	micromamba create --quiet --yes --prefix '$(abspath build/seaweedfs)' --channel conda-forge seaweedfs

build/azurite/.installed:
	npm install --silent --no-audit --no-fund --ignore-scripts --prefix $(@D) azurite
	@touch $@

# In its own environment, because its packages are not ours.
$(VENV)-audit/bin/pip-audit:
	$(PYTHON) -m venv $(VENV)-audit
	$(VENV)-audit/bin/pip install --quiet pip-audit
