# The four commands: make demo, make test, make check, make bench. Each sets up .venv when needed.
#
#   PYTHON=python3.15                     another Python than that of .python-version
#   TORCH=cpu | default | torch==2.12.1   override the torch build that setup picks
#   VENV_FLAGS=--system-site-packages     reuse this machine's Python packages, especially torch
#   PYTEST_FLAGS="-k quorum -x"           passed to pytest
#   ROWS="trl timm --newest"              passed to the suite of `make test-trainers`
#   SCRIPTS=~/clones                      where that suite finds the scripts that have no package
#   PARTS="works cost" FLAGS=--help       passed to the benchmark of `make bench-gpu`
#   UNTESTED=yes                          `make release` goes on although a suite hasn't passed

PYTHON ?= $(shell command -v python$$(cat .python-version) || echo python3)
TORCH ?= auto
VENV_FLAGS ?=
PYTEST_FLAGS ?=

# Containers often set this. Every process would then compile its imports again.
unexport PYTHONDONTWRITEBYTECODE

VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.atoll-ready
TOOLS := dev
# A first `make demo` doesn't wait for the developers' tools.
ifeq ($(MAKECMDGOALS)$(wildcard $(STAMP)),demo)
STAMP := $(VENV)/.atoll-demo
TOOLS :=
endif
EXTRAS := dev,browser,deepspeed,diffusers,docs,s3-server,hf,ignite,jax,lightning,notebook,plots,ray,sentences,trainers,webdataset
EXTRAS_STAMP := $(VENV)/.atoll-extras
DOCS_STAMP := $(VENV)/.atoll-docs
SEEDS ?= 1000
FIRST ?= $(shell date +%s)
# A first import compiles a module, or Atoll's kernels. Several test processes would each do that.
COMPILE := import aiohttp.web, atoll.syncer.main, atoll.tensors.fused, hypothesis, pytest, xdist

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup setup-extras setup-oldest demo docs test test-scenarios test-slow test-long test-integrations test-extended test-simulated test-power test-all test-engines test-gpu test-trainers test-split check audit upgrade format bench bench-gpu fuzz release clean distclean FORCE

help:
	@echo 'make demo      watch a small run survive a killed learner'
	@echo 'make test      run the quick tests and one whole run, in a minute or two'
	@echo 'make test-scenarios  play whole runs with real trainers, S3 and SSH; needs root'
	@echo 'make test-slow run the tests that are too slow for make test'
	@echo 'make test-integrations  test the adapters for transformers and Lightning'
	@echo 'make test-extended  run the scenarios and slow tests that CI leaves out; needs root'
	@echo 'make test-simulated  run long simulations of the cores and of whole jobs, with faults'
	@echo 'make test-power  plant bugs, and see which tests find them; needs root'
	@echo 'make test-all  run all tests, also those that CI leaves out; needs root'
	@echo 'make test-engines  try atoll up on real SSH, Slurm, Kubernetes and Ray; needs root'
	@echo 'make test-trainers  run other trainers alone and at two sites; ROWS="trl timm" for some'
	@echo 'make test-split  train one model at sites with FSDP1, tensor parallelism and Megatron'
	@echo 'make test-gpu  try Atoll on the GPUs here, and print a report for an issue'
	@echo 'make check     check format, lint, shell scripts, types and structure'
	@echo 'make audit     look for known vulnerabilities in the dependencies; asks osv.dev'
	@echo 'make upgrade   pin the newest versions of all packages but torch in constraints.txt'
	@echo 'make format    fix format and lint'
	@echo 'make docs      build the site into build/site'
	@echo 'make bench     run the benchmarks, except those that take hours'
	@echo 'make bench-gpu measure Atoll on one GPU, in the active environment; downloads nothing'
	@echo 'make fuzz      play SEEDS=$(SEEDS) random fault schedules, and as many jobs and lying machines'
	@echo 'make release   build the packages for PyPI, and try them with every Python here'
	@echo 'make setup     only set up .venv'
	@echo 'make clean     remove caches and builds; make distclean: .venv too'

$(STAMP): .python-version pyproject.toml constraints.txt scripts/setup_venv.py
	@$(PYTHON) scripts/setup_venv.py --venv $(VENV) --torch '$(TORCH)' \
		--venv-flags='$(VENV_FLAGS)' --extras '$(TOOLS)' --stamp $@
	@$(if $(TOOLS),$(BIN)/python -c '$(COMPILE)')

# Run setup again if TORCH or VENV_FLAGS is given and differs from the last setup.
ifneq ($(filter-out file undefined,$(origin TORCH) $(origin VENV_FLAGS)),)
ifneq ($(strip $(shell cat $(STAMP) 2>/dev/null)),$(strip $(TORCH) $(VENV_FLAGS)))
$(STAMP): FORCE
endif
endif
FORCE:

# Extra packages for the heavy tests: training frameworks, datasets and charts.
$(EXTRAS_STAMP): $(STAMP)
	@$(PYTHON) scripts/setup_venv.py --venv $(VENV) --torch '$(TORCH)' \
		--venv-flags='$(VENV_FLAGS)' --extras $(EXTRAS) --stamp $@
	@touch $(DOCS_STAMP)

$(DOCS_STAMP): $(STAMP)
	@$(PYTHON) scripts/setup_venv.py --venv $(VENV) --torch '$(TORCH)' \
		--venv-flags='$(VENV_FLAGS)' --extras dev,docs --stamp $@

setup: $(STAMP)

setup-extras: $(EXTRAS_STAMP)

# The lower bounds in pyproject.toml, and Weights & Biases, in an environment on top of .venv.
SITE_PACKAGES := -c 'import site; print(site.getsitepackages()[0])'
OLDEST := transformers==4.50.0 accelerate==1.1.0 datasets==4.0.0 peft==0.14.0 wandb
build/oldest/ready: $(EXTRAS_STAMP)
	$(BIN)/python -m venv $(@D)
	$(BIN)/python $(SITE_PACKAGES) > "$$($(@D)/bin/python $(SITE_PACKAGES))/under.pth"
	$(@D)/bin/pip install --quiet --no-compile "$$(grep '^torch==' constraints.txt)" $(OLDEST)
	touch $@

setup-oldest: build/oldest/ready

demo: $(STAMP)
	@$(BIN)/atoll demo

docs: $(DOCS_STAMP)
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict --quiet
	@echo 'the site is in build/site: python -m http.server --directory build/site'

PYTEST := $(BIN)/python -m pytest

# tests/integrations has no quick tests, and its libraries take longer to import than all others.
# The structure is for `make check`.
test: $(STAMP)
	$(PYTEST) -n 2 --dist loadfile --no-loadscope-reorder \
		--ignore tests/integrations --ignore tests/test_structure.py $(PYTEST_FLAGS)

# Whole runs often wait, so these have more workers than a small machine has cores.
PARALLEL := $(PYTEST) -n 5 --dist loadgroup --no-loadscope-reorder
LONG := $(PARALLEL) --ignore tests/core --ignore tests/contract

test-scenarios: $(EXTRAS_STAMP)
	$(LONG) -m scenario --durations=0 tests/scenarios $(PYTEST_FLAGS)

test-slow: $(EXTRAS_STAMP)
	$(LONG) -m 'slow and not heavy' $(PYTEST_FLAGS)

# The part of both that CI runs. Short tests fill the cores while the last scenarios finish.
test-long: $(EXTRAS_STAMP)
	$(LONG) -m '(scenario or slow) and not extended and not heavy' --ignore tests/integrations \
		--durations=30 $(PYTEST_FLAGS)

# In one process: importing the trainers takes longer than their tests, and each worker would do it.
test-integrations: $(EXTRAS_STAMP)
	$(PYTEST) -m 'not extended and not heavy' tests/integrations $(PYTEST_FLAGS)

# They use no clock, so CI runs them beside its other stages.
test-simulated: $(STAMP)
	$(PYTEST) -n 2 -m 'slow and not extended and not heavy' -p no:cacheprovider --timeout 0 \
		tests/core tests/contract $(PYTEST_FLAGS)

# $(call recorded,FILTER): a prefix that writes tests/passed.toml, unless only some tests are run.
recorded = $(if $(strip $(1)),,$(BIN)/python scripts/suites.py $@)

# These keep two cores busy. With five workers, the longest test doesn't finish in its time.
test-extended: $(EXTRAS_STAMP)
	$(call recorded,$(PYTEST_FLAGS)) $(PARALLEL) -n 3 -m 'extended and not heavy' $(PYTEST_FLAGS)

test-power: $(EXTRAS_STAMP)
	@$(call recorded,$(BUGS)) $(BIN)/python -u scripts/plant_bugs.py $(BUGS)

test-all: $(EXTRAS_STAMP) setup-oldest
	$(BIN)/python scripts/lab.py
	$(PYTEST) -m 'heavy or not heavy' $(PYTEST_FLAGS)

# Installs a Debian tree, Kubernetes and SkyPilot into build/lab: about 2 GB. With CI set, the tests
# fail if this machine has no SSH server, instead of being skipped.
test-engines: $(EXTRAS_STAMP)
	$(BIN)/python scripts/lab.py
	CI=true $(call recorded,$(PYTEST_FLAGS)) \
		$(PARALLEL) -n 3 -m heavy tests/engines tests/scenarios/test_overnight.py \
		tests/scenarios/test_rented_machines.py tests/docs/test_tutorial.py $(PYTEST_FLAGS)

test-trainers: $(EXTRAS_STAMP)
	@PYTHONPATH=tests:scripts $(call recorded,$(ROWS)) \
		$(BIN)/python -u -m trainers $(ROWS) $(if $(SCRIPTS),--scripts $(SCRIPTS))

test-split: $(EXTRAS_STAMP)
	$(PYTEST) -m heavy -rP tests/scenarios/test_split_models.py $(PYTEST_FLAGS)

# The CUDA tests run even if the check has failed, because both belong into an issue.
test-gpu: $(EXTRAS_STAMP)
	@$(BIN)/atoll gpu-check; checked=$$?; \
		$(PYTEST) -q --tb=short tests/learner/distributed/test_cuda.py && exit $$checked

check: $(STAMP)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/shellcheck .ci/run $$(git ls-files '*.sh')
	$(BIN)/mypy
	$(PYTEST) -q tests/test_structure.py

# pip-audit gets its own environment: nobody needs its fifteen packages to work on Atoll.
AUDIT := $(VENV)/audit/bin
audit: $(STAMP)
	@test -x $(AUDIT)/pip-audit || \
		{ $(BIN)/python -m venv $(VENV)/audit && $(AUDIT)/pip install --quiet pip-audit; } >&2
	@$(AUDIT)/pip-audit --vulnerability-service osv --requirement constraints.txt --no-deps --disable-pip \
		--progress-spinner off

upgrade: $(EXTRAS_STAMP)
	grep '^#' constraints.txt > $(VENV)/upgraded.txt
	grep '^torch==' constraints.txt | $(BIN)/uv --quiet pip compile pyproject.toml --all-extras \
		--constraints - --no-header --no-annotate --output-file $(VENV)/all.txt --upgrade
	grep -vE '^(nvidia-|cuda-|triton=)' $(VENV)/all.txt >> $(VENV)/upgraded.txt
	mv $(VENV)/upgraded.txt constraints.txt

format: $(STAMP)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

bench: $(STAMP)
	@$(BIN)/python scripts/run_benchmarks.py

# Not in .venv: a machine with a GPU has its own build of torch, and may have no internet.
bench-gpu:
	@PYTHONPATH="$(CURDIR)/src:$(CURDIR)/benchmarks:$$PYTHONPATH" python3 -m gpu $(PARTS) $(FLAGS)

release: $(STAMP)
	@$(BIN)/python scripts/release.py $(if $(UNTESTED),--untested)

fuzz: $(STAMP)
	$(BIN)/python tests/swarm.py --seeds $(SEEDS)
	PYTHONPATH=tests $(BIN)/python -m contract --seeds $(SEEDS) --first $(FIRST)
	$(BIN)/python tests/fuzz_live.py
	PYTHONPATH=tests $(BIN)/python -m hostile --cases $(SEEDS) --seed $(FIRST)

clean:
	rm -rf build dist src/*.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -path ./$(VENV) -prune -o -name __pycache__ -prune -exec rm -rf {} +

distclean: clean
	rm -rf $(VENV)
