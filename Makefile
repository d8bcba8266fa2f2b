# Set-up, demo and checks: everything happens in .venv, which the first target that needs it makes.
# Needs make and Python >= 3.11 with venv. Another interpreter: make test PYTHON=python3.12

PYTHON ?= python3
ARGS ?=
SUITES ?= $(SUITE)
VENV := .venv
RUN := $(VENV)/bin/python -m
INSTALL = $(RUN) pip install --no-input --prefer-binary --constraint constraints.txt

# Debian splits ensurepip off into python3-venv; without it `python3 -m venv` fails half way.
SUITABLE = $(PYTHON) -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))'
CHECK_PYTHON = $(if $(shell $(SUITABLE) 2>&1 || echo no),$(error install Python 3.11 or newer \
	with venv (Debian, Ubuntu: apt install python3-venv), or name one: make PYTHON=python3.12))

# Where this is set, as in images of containers, every process would compile torch's 3,000 files again.
unexport PYTHONDONTWRITEBYTECODE

# What pip compiles. For a developer, kernels that do not compile are an error wherever there is a
# compiler; for anybody else pip goes on without them.
KERNELS = CMakeLists.txt $(wildcard src/thinwire/native/csrc/*)
COMPILED = $(if $(shell command -v $(CXX) || command -v c++ || command -v clang++), \
	--config-settings=wheel.cmake=true)

# The kernels built with sanitizers (kept in build/fuzz, some minutes) and fuzzed: for how long, from
# which seed, and with which options of CMake, as THINWIRE_LEVELS=baseline.
SECONDS := 60
SEED := $(shell date +%s)
CONFIGURE :=
CMAKE = $(or $(shell command -v cmake),$(VENV)/bin/cmake)

.PHONY: demo test test-all test-gpu plain fuzz lint docs dist clean

# Fine-tunes a small model over a slow link: under three minutes on two cores.
demo: $(VENV)/installed
	@$(RUN) scripts.demo $(ARGS)

# 6 to 13 minutes on two cores. A process that is done takes over tests of the other one. For a
# debugger: ARGS="-n 0 --pdb"
test: $(VENV)/installed-dev
	$(RUN) pytest -n 2 --dist worksteal -m 'not long and not gpu' $(ARGS)

# All suites of tests/suites.py, or some: make test-all SUITES="parity zoo"
test-all: $(VENV)/installed-dev
	$(RUN) tests.suites $(SUITES) $(ARGS)

# On a real accelerator. The suite simulated-cuda has the same tests.
test-gpu: $(VENV)/installed-dev
	$(RUN) pytest -m gpu $(ARGS)

# -O1: faster to compile than -O2, and to run than -O0
fuzz: $(VENV)/installed-dev
	command -v cmake >/dev/null || $(RUN) pip install --no-input cmake
	$(CMAKE) -S . -B build/fuzz -U 'THINWIRE_*' -DTHINWIRE_SANITIZE=ON \
		-DCMAKE_BUILD_TYPE=Fuzz -DCMAKE_CXX_FLAGS_FUZZ=-O1 $(addprefix -D,$(CONFIGURE))
	$(CMAKE) --build build/fuzz --parallel 2
	build/fuzz/fuzz $(SECONDS) $(SEED)

# The generated pages and tables, and the site. To read it: python3 -m http.server -d build/site
docs: $(VENV)/installed-dev
	$(RUN) scripts.reference
	$(RUN) scripts.results
	NO_MKDOCS_2_WARNING=1 $(RUN) mkdocs build --strict

# The sdist, and this platform's wheel, which is built from it.
dist: $(VENV)/installed-dev
	$(RUN) build
	$(RUN) twine check --strict dist/*

lint: $(VENV)/installed-dev
	$(RUN) ruff check .
	$(RUN) ruff format --check .
	$(RUN) scripts.check_private_names
	$(RUN) mypy
	$(VENV)/bin/lint-imports

clean:
	rm -rf $(VENV) build dist src/*.egg-info .hypothesis .import_linter_cache .mypy_cache \
		.pytest_cache .ruff_cache src/thinwire/native/*.so

# The stamps make pip run again only when what it reads has changed.
$(VENV)/installed: pyproject.toml constraints.txt $(KERNELS)
	$(CHECK_PYTHON)
	@echo 'Installing PyTorch and transformers into $(VENV), and compiling the kernels: some minutes'
	@test -x $(VENV)/bin/pip || $(PYTHON) -m venv $(VENV)
	@$(INSTALL) --quiet --disable-pip-version-check --editable '.[models]'
	@$(RUN) compileall -q src
	@touch $@

$(VENV)/installed-dev: pyproject.toml constraints.txt $(KERNELS)
	$(CHECK_PYTHON)
	@echo 'Installing what development takes and compiling the kernels: some minutes, of which pip shows little'
	test -x $(VENV)/bin/pip || $(PYTHON) -m venv $(VENV)
	$(INSTALL) $(COMPILED) --editable '.[dev]'
	-$(INSTALL) --no-deps --upgrade --target $(VENV)/vision torchvision timm  # tests/models/families.py
	-$(VENV)/bin/python tests/fake_gpu/fake_gpu.py  # compiles the simulated GPU, on Linux
	$(RUN) compileall -q src
	touch $(VENV)/installed $@

# What the suites install apart from .venv. There, PEFT would import bitsandbytes in every process,
# and torch would import Triton.
build/bitsandbytes/installed: | $(VENV)/installed-dev
	$(INSTALL) --no-deps --upgrade --target $(@D) 'bitsandbytes>=0.50'
	touch $@

# The newest DeepSpeed, with those of its dependencies that .venv lacks. Accelerate, transformers and
# Lightning would import it from there.
build/deepspeed/installed: | $(VENV)/installed-dev
	$(INSTALL) --no-deps --upgrade --target $(@D) deepspeed einops hjson msgpack py-cpuinfo
	touch $@

# The newest Megatron-Core for this Python. PEFT would import it from .venv.
build/megatron/installed: | $(VENV)/installed-dev
	$(INSTALL) --no-deps --upgrade --target $(@D) megatron-core
	touch $@

build/triton/installed: requirements/triton.txt | $(VENV)/installed-dev
	rm -rf $(@D)
	$(INSTALL) --no-deps --target $(@D) --requirement $<
	touch $@

# The newest releases of clients of `thinwire serve`, without thinwire.
build/clients/installed:
	$(CHECK_PYTHON)
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/pip install --no-input --prefer-binary --no-compile \
		openai litellm llm 'pydantic-ai-slim[openai]' openai-agents
	touch $@

# Environments with other releases, in which the tests find thinwire on PYTHONPATH.
FOR_TESTS = hypothesis pytest pytest-timeout $$($(PYTHON) -c 'import tomllib; \
	print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"])')

# The oldest releases that pyproject.toml allows, in environments that share torch and the tests' tools.
# Of TRL, the tests read only the chat templates.
build/oldest/installed: pyproject.toml constraints.txt scripts/install_oldest.py
	$(CHECK_PYTHON)
	test -x $(@D)/shared/bin/pip || $(PYTHON) -m venv $(@D)/shared
	$(@D)/shared/bin/pip install --no-input --prefer-binary --no-compile --constraint constraints.txt \
		torch uv packaging hypothesis pytest pytest-timeout jsonschema openai
	$(@D)/shared/bin/pip install --no-input --no-compile --no-deps trl
	$(@D)/shared/bin/python scripts/install_oldest.py
	touch $@

# What a user gets: the README's install line in a new environment, with nothing pinned. It takes
# 6 GB. The suites torch, readme and null-cuda share it.
plain: build/plain/installed

build/plain/created: pyproject.toml
	$(CHECK_PYTHON)
	$(PYTHON) -m venv --clear $(@D)
	touch $@

build/plain/installed: build/plain/created $(KERNELS) $(shell find src -name '*.py')
	$(@D)/bin/pip install --no-input '.[models]'
	$(@D)/bin/pip install --no-input --quiet hypothesis pytest pytest-timeout
	$(@D)/bin/pip list
	touch $@

# It takes 5 GB, or 1 GB where PIP_EXTRA_INDEX_URL names an index of torch's CPU builds.
build/torch-%/installed: pyproject.toml
	$(CHECK_PYTHON)
	test -x $(@D)/bin/pip || $(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --no-input --prefer-binary torch==$* $(FOR_TESTS)
	touch $@
