# Targets for developers and for .ci/run. Each one installs what it needs into a virtual environment.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
# Both counts respect the CPU quota and the memory. The second also respects /dev/shm.
PROCESSORS ?= $(shell $(PYTHON) scripts/machine.py compilers)
WORKERS ?= $(shell $(PYTHON) scripts/machine.py test-workers)
SOURCES := $(wildcard csrc/*/*.[ch] dsm_native/_native/*.p[yx]* dsm_native/_native/*/*.p[yx][xdi] \
	tests/protocols/*.pyx) setup.py scripts/translate.py scripts/bindings_prelude.h
PYTEST = $(BIN)/python -m pytest -q -rsfE -n $(WORKERS) --dist worksteal -m "not sweep"
# These tests must run alone.
SWEEP = $(BIN)/python -m pytest -q -rsfE -m sweep $(or $(1),$$(grep -rl --include="test_*.py" mark.sweep tests))
# The kill tests single-step the library of the package itself.
CORE_LIBRARY = build/objects-$(shell $(BIN)/python -c 'import sys; print(sys.implementation.cache_tag + sys.abiflags)')/libdsm_core.a
KILL = $(MAKE) -C tests/kill CORE_RELEASE=../../$(CORE_LIBRARY)

.PHONY: help build demo check coverage slow-tests test test-container test-unconfined test-rest test-releases test-lowest test-newest test-all test-long \
	test-guest test-glibc test-pythons arm others bench microbench wheel test-wheel \
	wheels tools docs lint types ctest asan brief-programs brief-sim brief-linux tsan \
	memcheck kill kill-programs corruption-program repeat crash levels sim mutations litmus fuzz cross release release-fixtures clean

# Prints the lines that start with "## ".
## help: List the main targets
help:
	@sed -n 's/^## //p' Makefile | awk -F ': ' '{ printf "make %-10s %s\n", $$1, $$2 }'
	@echo "docs/internals.md describes the other targets."

$(BIN)/python:
	@$(PYTHON) scripts/machine.py check
	$(PYTHON) -m venv $(VENV) || { rm -f $@; exit 1; }
	$(BIN)/python -m pip install -q --upgrade pip

# Installed in place, so that a changed .py file needs no build, and a C change compiles few files.
$(VENV)/installed: $(BIN)/python pyproject.toml
	@$(BIN)/python scripts/machine.py check
	$(BIN)/python -m pip install -q --group build
	@echo "installing dsm_native in place: about three minutes"
	PYTHONWARNINGS=ignore $(BIN)/python -m pip install -q --no-build-isolation -e .
	@touch $@

$(VENV)/built: $(VENV)/installed $(SOURCES)
	$(BIN)/python setup.py -q build_ext --inplace
	@touch $@

# Under PYTHONDONTWRITEBYTECODE, each node would otherwise compile the modules that it imports.
## build: Compile the package in place
build: $(VENV)/built
	@$(BIN)/python -m compileall -q dsm_native tests

$(VENV)/test: $(VENV)/installed
	$(BIN)/python -m pip install -q --group test
	@touch $@

## demo: Run one job with the standard pool and with ours, and kill one of our workers
demo: build
	$(BIN)/python examples/one_copy.py

CORE_TESTS := tests/style tests/released tests/test_examples.py tests/store/arrays/test_arrays.py tests/store/cache/test_cache.py \
	tests/store/checkpoints/test_checkpoint.py tests/cluster/test_cluster.py tests/cluster/test_open.py \
	tests/store/regions/test_codecs.py tests/store/regions/test_key_lock.py tests/store/regions/test_region.py \
	tests/store/regions/test_transactions.py tests/mutations/test_mutations.py \
	tests/values/frozen/test_frozen_containers.py tests/mp/test_pool_streams.py tests/mp/test_queues.py \
	tests/store/sync/test_barriers.py tests/store/sync/test_queue.py tests/tasks/scheduling/test_executor.py \
	tests/tasks/scheduling/test_tasks.py tests/testing/test_linearizability.py tests/store/regions/test_levels.py
## test: Run the most important tests of every part, within a few minutes
test: build $(VENV)/test
	$(if $(filter-out 1/%,$(DSM_SHARD)),,$(KILL) put)
	$(PYTEST) $(CORE_TESTS)

# pytest exits with 5 if it selects no test, which one of the two runs may do.
## check: Run lint, types and every Python test file, without root; ARGS goes to pytest
check: build lint types
	export DSM_SAMPLED=1; \
	  $(PYTEST) --deselect tests/style/test_stubs.py $(ARGS); parallel=$$?; \
	  $(call SWEEP,$(ARGS)); case $$parallel,$$? in 0,0 | 0,5 | 5,0) ;; *) exit 1 ;; esac

# The report follows even if tests fail, because measuring changes timing and imports.
COVERAGE = DSM_CHECKOUT="$(CURDIR)" $(BIN)/python -m coverage $(1) --rcfile=tests/coverage.ini
# Report the lines that tests and their workers run; ARGS goes to pytest.
coverage: build $(VENV)/test
	rm -rf build/coverage && mkdir -p build/coverage
	DSM_SAMPLED=1 $(call COVERAGE,run) -m pytest -q -n $(WORKERS) --dist worksteal -m "not sweep" $(ARGS); \
	  status=$$?; $(call COVERAGE,combine) -q && $(call COVERAGE,report) && exit $$status

# Run all Python tests, and choose those that CI rotates.
slow-tests: build tools
	$(BIN)/python tests/choose_slow_tests.py -q -n $(WORKERS) --dist worksteal -m "not sweep"

# Run demo and test with the limits of a small container (needs root).
test-container: build $(VENV)/test
	.ci/container make demo test

# Run the tests of test that a container skips.
test-unconfined: build $(VENV)/test
	DSM_MUST_FIT=1 $(PYTEST) -m "needs and not sweep" $$(grep -rl --include="test_*.py" mark.needs $(CORE_TESTS))

# Run all other Python tests.
test-rest: build $(VENV)/test
	$(PYTEST) $(addprefix --ignore=,$(CORE_TESTS)); status=$$?; $(SWEEP) && exit $$status

## repeat: Run the tests of ORDER, a file in build/orders, in their saved order
repeat: build $(VENV)/test
	$(BIN)/python tests/orders.py $(or $(ORDER),$(error name a file of build/orders in ORDER))

# Run the examples and doc pages of the last release against this checkout.
test-releases: build $(VENV)/test
	$(PYTEST) tests/released/old_programs.py
	$(call SWEEP,tests/released/old_programs.py) || [ $$? = 5 ]

# Build and test with the lowest declared version of each dependency and extra.
test-lowest:
	.ci/packages build-lowest
	.ci/packages test-lowest

# Run test and test-rest on Python 3.15 and on free-threaded 3.14.
test-newest:
	.ci/packages suite 3.15; status=$$?; .ci/packages suite 3.14t && exit $$status

# Run test, test-rest, test-releases, ctest and kill.
test-all: test test-rest test-releases ctest kill

CAMPAIGN = $(BIN)/python scripts/campaign.py
## test-long: Run the long tests, failed and oldest parts first, for hours or for MINUTES
test-long: build $(VENV)/bench
	$(CAMPAIGN) $(LONG_PARTS) $(if $(AGAIN),--again) $(if $(MINUTES),--minutes $(MINUTES))

# Run services under real systemd, Docker, Slurm and NFS in qemu (needs root).
test-guest: build
	GUEST_PYTHON="$(if $(filter /%,$(BIN)),,$(CURDIR)/)$(BIN)/python" $(MAKE) -k -C tests/guest

# The omitted tests examine the sources, check the wake-up through a pidfd, or time `memcpy`. On some
# AMD CPUs, that of glibc 2.28 is ten times slower for one in 256 alignments.
# Run the core tests on glibc 2.28 with the calls of Linux 4.18 (needs micromamba).
test-glibc:
	$(PYTHON) tests/old_system/run.py -q -rsfE -n $(WORKERS) --dist worksteal -m "not sweep" \
	  --deselect tests/store/regions/test_region.py::test_a_large_put_costs_the_same_wherever_its_source_begins \
	  --deselect tests/store/regions/test_key_lock.py::test_dead_holder_loses_the_lock \
	  --deselect tests/store/cache/test_cache.py::test_death_of_a_loader_is_detected_in_a_cluster_without_nodes \
	  $(filter-out tests/style tests/mutations/%,$(CORE_TESTS)) tests/cluster/test_refused_calls.py \
	  tests/tasks/nodes/test_restart_rule.py::test_subprocess_finishes_its_input_after_an_orderly_exit \
	  tests/tasks/nodes/test_restart_rule.py::test_deputy_that_has_just_replied_completes_its_files

SUPPORTED := 3.11 3.12 3.13 3.14 3.14t 3.15
# Build and test a wheel for every supported Python.
test-pythons:
	$(MAKE) wheel PYTHONS="$(SUPPORTED)"
	$(MAKE) -k -j2 -O test-wheel PYTHONS="$(SUPPORTED)"

PYTHONS ?= 3.11
# Build a wheel from the source distribution for each of PYTHONS.
wheel:
	.ci/packages build $(PYTHONS)

# Test those wheels installed.
test-wheel: $(addprefix test-wheel-,$(PYTHONS))
test-wheel-%:
	.ci/packages test $*

# CI installs first, so that no install runs beside a test.
# Install everything that the checks of CI need.
tools: $(VENV)/lint $(VENV)/docs $(VENV)/microbench $(VENV)/torch $(VENV)/integration build/others

# The tests of real servers are skipped unless these work. uWSGI is compiled from its source.
$(VENV)/integration: $(VENV)/test
	$(BIN)/python -m pip install -q --group integration
	$(BIN)/python -c 'import celery, networkx, rq, sklearn'
	$(BIN)/uwsgi --version >/dev/null
	@touch $@

# The tests of tensors are skipped unless PyTorch imports. Its CPU build is enough.
$(VENV)/torch: $(VENV)/test
	$(BIN)/python -m pip install -q --group torch
	$(BIN)/python -c 'import torch'
	@touch $@

# Runs the test suites of other projects against our classes, and our multi-host tests on Ray. Some
# of those suites ship only in source distributions, whose versions match the group `others`.
build/others: | $(VENV)/built
	$(BIN)/python -m pip install -q --group others
	$(BIN)/python -m pip download -q --no-deps --no-binary :all: -d $@ \
	  cachelib==0.17.2 cachetools==8.0.5 django==5.2.20 limits==5.8.0
	cd $@ && for archive in *.tar.gz; do tar xzf $$archive; done

# Each suite stays in one worker, so that Ray starts only once.
# Run the test suites of other projects against our classes, and our tests on Ray.
others: build $(VENV)/test build/others
	$(BIN)/python -m pytest -q -rsf -n $$(($(WORKERS) * 4 / 3)) --maxprocesses 4 --dist loadfile \
	  -o 'python_files=suite_*.py' tests/others

$(VENV)/bench: $(VENV)/built $(VENV)/test
	$(BIN)/python -m pip install -q --group bench
	$(BIN)/python -m pip install -q ray || echo "Ray cannot be installed here: its rows will say so"
	@touch $@

## bench: Measure the published figures against the peers, and write them into the docs
bench: build $(VENV)/bench
	$(BIN)/python -m benches $(if $(MINUTES),--minutes $(MINUTES)); status=$$?; $(BIN)/python -m benches.tools.publish --run build/bench && exit $$status

$(VENV)/microbench: $(VENV)/test
	$(BIN)/python -m pip install -q --group microbench
	@touch $@

# Options go to pytest: make microbench ARGS="-k ring --benchmark-save=before"
# Run the pytest benchmarks; ARGS goes to pytest.
microbench: build $(VENV)/microbench
	$(BIN)/python -m pytest benches/micro $(ARGS)

# Build wheels for all supported Pythons with cibuildwheel (needs Docker or Podman).
wheels: $(BIN)/python
	$(BIN)/python -m pip install -q cibuildwheel
	$(BIN)/cibuildwheel --platform linux --output-dir dist

$(VENV)/docs: $(VENV)/built $(VENV)/test
	$(BIN)/python -m pip install -q --group docs
	@touch $@

# Every warning, such as a dead link, is an error.
## docs: Build the manual in build/docs
docs: $(VENV)/docs
	$(BIN)/sphinx-build -q -W --keep-going docs build/docs
	@echo "build/docs/index.html"

$(VENV)/lint: $(VENV)/built $(VENV)/test
	$(BIN)/python -m pip install -q --group lint
	@touch $@

## lint: Run ruff, cython-lint and clang-format
lint: $(VENV)/lint
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/cython-lint dsm_native tests/protocols
	$(BIN)/clang-format --dry-run --Werror $$(git ls-files '*.c' '*.h' || echo csrc/*/*.[ch])

# Run mypy, check the types that a program sees, and compare the stubs with the bindings.
types: $(VENV)/lint
	$(BIN)/mypy
	$(BIN)/mypy tests/typing/*.py
	$(BIN)/python -m pytest -q tests/style/test_stubs.py

# `asan` adds AddressSanitizer and UBSan, and `tsan` runs the threaded tests under ThreadSanitizer.
# `brief-sim` and `brief-linux` are a shorter `asan` on each kernel, which `brief-programs` compiles.
## ctest: Run the C tests on the real and a simulated kernel
ctest asan brief-programs brief-sim brief-linux tsan:
	$(MAKE) -C tests/c -j$(PROCESSORS) $@

# Compile the programs of kill and crash without running them.
kill-programs: build
	+$(KILL) all

# Compile the one of them that needs no built package.
corruption-program:
	+$(MAKE) -C tests/kill ../../build/kill/corruption

# Debian: gcc-aarch64-linux-gnu, libc6-dev-arm64-cross.
CROSS_CC ?= aarch64-linux-gnu-gcc
# Compile and link the C core for aarch64.
cross:
	@mkdir -p build
	$(CROSS_CC) -std=gnu11 -O0 -Wall -Wextra -Werror -fPIC -shared -Wl,--no-undefined \
	  csrc/*/*.c -o build/libdsm_core_aarch64.so -lpthread -lm

# Run the C tests and the README's examples on aarch64 under qemu.
arm: build
	$(MAKE) -k -C tests/arm -j$(PROCESSORS)

# Check the data that the bindings pass to the core, under Valgrind.
memcheck: build $(VENV)/test
	$(BIN)/python tests/store/regions/memcheck.py

## kill: Kill large changes and cache calls at every instruction, and corrupt thousands of segments
kill: build
	$(KILL) -j$(PROCESSORS) quick

# Kill every kind of change at every instruction, and run long chaos campaigns.
crash: build $(VENV)/test
	$(CAMPAIGN) crash $(if $(AGAIN),--again)

kill-%: build
	$(KILL) -j$(PROCESSORS) run-$*

LEVELS ?= sequential or causal or eventual
# Check a million operations at each weaker consistency level, under faults.
levels: build $(VENV)/test
	DSM_LONG=1 DSM_LEVEL_OPERATIONS=1000000 $(BIN)/python -m pytest -qs tests/store/regions/test_levels.py \
	  -k '$(LEVELS)'

# Simulate clusters of every protocol for minutes, over many seeds.
sim: build $(VENV)/test
	$(BIN)/python tests/protocols/run.py --minutes 3

$(VENV)/fuzz: $(VENV)/installed
	$(BIN)/python -m pip install -q --group fuzz
	@touch $@

# The readers of keys, records and checkpoints under a coverage-guided fuzzer with AddressSanitizer,
# for FUZZ_SECONDS each (60 by default). Needs clang.
# Fuzz the readers of keys, records and checkpoints for FUZZ_SECONDS each.
fuzz: build $(VENV)/fuzz
	$(MAKE) -C tests/fuzz -j$(PROCESSORS) PYTHON=$(if $(filter /%,$(BIN)),,../../)$(BIN)/python

# Count the outcomes that each memory order allows between two processes.
litmus:
	$(MAKE) -C tests/litmus run

# Plant every known bug in the C core, and record which test catches it.
mutations: build $(VENV)/test
	$(BIN)/python tests/mutations/plant.py --write

# Record this version's stored data under the name RELEASE.
release-fixtures: build $(VENV)/test
	$(BIN)/python tests/released/add_release.py $(RELEASE)

## release: Build and test the packages of the last commit, and leave them in dist/
release: build
	@changes=$$(git status --porcelain) && test -z "$$changes" || \
	  { echo "cannot release: commit or revert the changes first"; exit 1; }
	$(MAKE) test-pythons
	.ci/packages test-git
	rm -rf dist && mkdir dist && cp build/packages/*.tar.gz build/packages/wheels-*/*.whl dist
	@sha256sum dist/*

## clean: Remove the build products and the virtual environment
clean:
	rm -rf build dist *.egg-info $(VENV) .pytest_cache .hypothesis .mypy_cache .ruff_cache
	find dsm_native/_native tests/protocols \( -name '*.so' -o -name '*.c' \) -delete
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
