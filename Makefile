# Set-up, demo and checks: everything happens in .venv, which the first target that needs it makes.
# Needs make and Python >= 3.11 with venv. Another interpreter: make test PYTHON=python3.12

PYTHON ?= python3
ARGS ?=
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

.PHONY: demo docs test-docs dist test test-long test-fast test-torch test-zoo test-parity test-gguf test-combinations test-networks test-chaos test-gpu test-fake-gpu test-triton test-wheel test-aarch64 fuzz lint clean

# The same steps compressed, uncompressed and in bf16, over a link that matters for this model: two
# minutes on two cores.
demo: $(VENV)/installed
	$(VENV)/bin/thinwire train --compare --quick --train.steps 24 --link.rate 10mbit --backward int4 $(ARGS)

# Two processes, of which the one that is done first takes over tests of the other. All in one, for a
# debugger: ARGS="-n 0 --pdb"
test: $(VENV)/installed-dev
	$(RUN) pytest -n 2 --dist worksteal -m 'not long' $(ARGS)

# The few tests that take ten seconds or more: ten minutes.
test-long: $(VENV)/installed-dev
	$(RUN) pytest -n 2 --dist loadfile -m long $(ARGS)

# What most changes touch, in two minutes: all but the tests that start processes or compare kernels.
SLOW := distributed machines study bench check native store/test_tier.py schemes/test_two_ends.py \
	models/test_training.py models/test_hub.py $(addprefix train/test_,launch.py plugin.py stop.py \
	manifest.py) $(addprefix test_,examples.py manual.py plan.py cli.py systems.py benchmarks.py)
test-fast: $(VENV)/installed-dev
	$(RUN) pytest -n 2 --dist worksteal $(addprefix --ignore=tests/,$(SLOW)) $(ARGS)

# The newest release of torch that is tested, or TORCH=2.14.1, in an environment of its own: 5 GB in
# build/, or 1 GB where pip is pointed to an index of torch's CPU builds (PIP_EXTRA_INDEX_URL).
TORCH := $(shell sed -n s/torch==//p requirements/newest-torch.txt)
test-torch: build/torch-$(TORCH)/installed
	PYTHONPATH=src $(<D)/bin/python -m pytest tests/releases.py $(ARGS)

build/torch-%/installed: pyproject.toml
	$(CHECK_PYTHON)
	test -x $(@D)/bin/pip || $(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --no-input --prefer-binary torch==$* hypothesis pytest pytest-timeout \
		$$($(PYTHON) -c 'import tomllib; \
		print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"])')
	touch $@

# The 84 architectures that people use most, trained in stages: two minutes.
test-zoo: $(VENV)/installed-dev
	$(RUN) pytest -n 2 tests/zoo.py $(ARGS)

# Fine-tuning beside transformers, PEFT and TRL, for the families that people use most: five minutes.
# bitsandbytes is kept out of .venv, where PEFT would import it in every process.
test-parity: $(VENV)/installed-dev build/bitsandbytes/installed
	$(RUN) pytest -n 2 --dist worksteal tests/parity.py $(ARGS)
	PYTHONPATH=src:build/bitsandbytes HF_HUB_OFFLINE=1 $(RUN) pytest tests/models/test_dequantizing.py

build/bitsandbytes/installed: | $(VENV)/installed-dev
	$(INSTALL) --no-deps --upgrade --target $(@D) 'bitsandbytes>=0.50'
	touch $@

# GGUF exports in llama.cpp beside transformers: two minutes. They are skipped unless its programs
# are on PATH; conda-forge has them in the package llama.cpp.
test-gguf: $(VENV)/installed-dev
	$(RUN) pytest -n 2 --dist worksteal tests/llama_cpp.py $(ARGS)

# A short run with each pair of distributed features that is allowed: five minutes.
test-combinations: $(VENV)/installed-dev
	$(RUN) pytest -n 2 --dist worksteal tests/combinations.py $(ARGS)

# Runs of start and join behind routers and on faulty lines, in network namespaces: four minutes.
# They are skipped without root and nftables.
test-networks: $(VENV)/installed-dev
	$(RUN) pytest tests/machines/networks.py $(ARGS)

# Runs of start and join that are killed, stopped and cut: ten in two minutes, or ARGS=--trials=100.
test-chaos: $(VENV)/installed-dev
	$(RUN) tests.chaos $(ARGS)

test-gpu: $(VENV)/installed-dev
	$(RUN) pytest -m gpu $(ARGS)

# The same tests on a simulated cuda with two devices, and those of tests/devices on a simulated mps.
FAKE_GPU := PYTHONPATH=$(CURDIR)/tests/fake_gpu FAKE_GPU
test-fake-gpu: $(VENV)/installed-dev
	$(VENV)/bin/python tests/fake_gpu/fake_gpu.py
	$(FAKE_GPU)=cuda FAKE_GPU_COUNT=2 $(RUN) pytest -n 2 --dist worksteal -m gpu $(ARGS)
	$(FAKE_GPU)=mps $(RUN) pytest -n 2 --dist worksteal -m gpu tests/devices $(ARGS)

# The programs for GPUs without one: run by Triton's interpreter, and compiled. Triton is kept out of
# .venv, where torch would import it in every process. Without it the tests skip, hence the import.
test-triton: $(VENV)/installed-dev build/triton/installed
	PYTHONPATH=src:build/triton $(VENV)/bin/python -c 'import triton'
	PYTHONPATH=src:build/triton $(RUN) pytest -k triton -m 'not gpu' tests/native/test_triton.py \
		tests/native/test_dispatch.py tests/test_selftest.py $(ARGS)

build/triton/installed: requirements/triton.txt | $(VENV)/installed-dev
	rm -rf $(@D)
	$(INSTALL) --no-deps --target $(@D) --requirement $<
	touch $@

test-wheel: $(VENV)/installed-dev
	$(RUN) pytest tests/native/wheel.py $(ARGS)

# The kernels cross-compiled (kept in build/aarch64, a minute or more) and run by an emulator: skipped
# without g++-aarch64-linux-gnu and qemu-user-static, as Debian calls them.
test-aarch64: $(VENV)/installed-dev
	command -v cmake >/dev/null || $(RUN) pip install --no-input cmake
	$(RUN) pytest tests/native/aarch64.py $(ARGS)

# -O1: faster to compile than -O2, and to run than -O0
fuzz: $(VENV)/installed-dev
	command -v cmake >/dev/null || $(RUN) pip install --no-input cmake
	$(CMAKE) -S . -B build/fuzz -U 'THINWIRE_*' -DTHINWIRE_SANITIZE=ON \
		-DCMAKE_BUILD_TYPE=Fuzz -DCMAKE_CXX_FLAGS_FUZZ=-O1 $(addprefix -D,$(CONFIGURE))
	$(CMAKE) --build build/fuzz --parallel 2
	build/fuzz/fuzz $(SECONDS) $(SEED)

# The generated pages of docs/reference, and the site. To read it: python3 -m http.server -d build/site
docs: $(VENV)/installed-dev
	$(RUN) scripts.reference
	NO_MKDOCS_2_WARNING=1 $(RUN) mkdocs build --strict

test-docs: docs
	$(RUN) pytest tests/manual_site.py $(ARGS)

# The sdist, and this platform's wheel, which is built from it.
dist: $(VENV)/installed-dev
	$(RUN) build
	$(RUN) twine check --strict dist/*

lint: $(VENV)/installed-dev
	$(RUN) ruff check .
	$(RUN) ruff format --check .
	$(RUN) mypy
	$(VENV)/bin/lint-imports

clean:
	rm -rf $(VENV) build dist src/*.egg-info .hypothesis .import_linter_cache .mypy_cache \
		.pytest_cache .ruff_cache src/thinwire/native/*.so

# The stamps make pip run again only when what it reads has changed.
$(VENV)/installed: pyproject.toml constraints.txt $(KERNELS)
	$(CHECK_PYTHON)
	@echo 'Installing PyTorch and compiling the kernels: a minute or two, of which pip shows little'
	test -x $(VENV)/bin/pip || $(PYTHON) -m venv $(VENV)
	$(INSTALL) --no-compile --editable .  # Python compiles what is imported, a fraction of it
	touch $@

$(VENV)/installed-dev: pyproject.toml constraints.txt $(KERNELS)
	$(CHECK_PYTHON)
	@echo 'Installing what development takes and compiling the kernels: some minutes, of which pip shows little'
	test -x $(VENV)/bin/pip || $(PYTHON) -m venv $(VENV)
	$(INSTALL) $(COMPILED) --editable '.[dev]'
	-$(INSTALL) --no-deps --upgrade --target $(VENV)/vision torchvision timm  # tests/models/families.py
	touch $(VENV)/installed $@
