## make demo          three nodes, a killed leader, and a check that nothing is lost
## make test          the quick tests: 2 to 5 minutes                      TESTS=tests/kv or ARGS="-k name" runs all of those
## make test-all      the quick and the slow tests: 6 to 15 minutes
## make lint          style of Python and Cython, types, and stubs against the compiled modules
## make format        corrects the style
## make site          the documentation site, in build/site
## make check         what CI runs for each change: about half an hour     `.ci/run --help` says more
## make nightly       all long tests: hours. It continues after Ctrl-C
## make bench         benchmarks, with round trips and syncs: 4 minutes    ARGS="-m long" runs the others
## make peers         the library beside dragonboat, etcd and others       ARGS=--help
## make instructions  instructions per value, against the baseline         ARGS=--record
## make wheel         a wheel, in wheelhouse/
##
## Each command first installs and compiles what it needs. `make build` does only that, and `make clean` deletes the build.
## The times are those of two cores, from fast to slow. The first build takes 2 to 6 minutes.
## PYTHON=python3.15 makes the environment .venv anew, with that interpreter.

# Without a name, .ci/python chooses the interpreter.
PYTHON ?=
VENV   ?= .venv
ARGS   ?=
TESTS  ?= $(if $(filter tests/%,$(firstword $(ARGS))),,tests)
BIN    := $(VENV)/bin
PY     := $(BIN)/python
# Most modules of the packages are never imported, so pip need not compile them.
INSTALL = $(PY) -m pip install --quiet --disable-pip-version-check --no-compile
# Tests wait for disks and timers more than for processors, so there are more workers than those. With four workers, two
# processors were idle for a quarter of `make test-all`. Quick and long tests mostly compute, and each worker collects all tests.
WORKERS ?= $(if $(filter test-all,$@),7,4)
# Only the plugins that tests need. If pytest looked for plugins, it would also compile all of Hypothesis and of this package a
# second time, to rewrite their assertions.
PLUGINS := --disable-plugin-autoload $(addprefix -p ,xdist timeout random_order hypothesispytest paxos.testing.plugin)
# Except in long tests, one worker runs all tests of a file. So they share its clusters and its other fixtures.
PYTEST   = $(PY) -m pytest -n $(WORKERS) --dist $(if $(filter test-long test-programs mutants,$@),worksteal,loadfile) $(PLUGINS)
TOOL    := PYTHONPATH=tests:tests/support $(PY) -m

# Tests start hundreds of interpreters. Without bytecode files each of them would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

# Every compiled module that Python sees something of has a stub.
STUBS   := $(subst /,.,$(patsubst %.pyi,%,$(shell find paxos -name "_*.pyi")))
CYTHON  := $(shell find paxos tests -name "*.pyx" -o -name "*.pxd")
SOURCES := $(filter-out tests/fuzz/%,$(CYTHON)) setup.py

.PHONY: help build demo test test-all lint format site check nightly bench peers instructions wheel clean

help:
	@sed -n 's/^## \{0,1\}//p' Makefile .ci/long_tests.mk

# -- set-up: a stamp each, so that nothing is done twice

# For these commands, pip and the compiler work side by side. Other commands could start pip twice at a time.
ifeq ($(words $(MAKECMDGOALS))$(filter-out build demo test test-all,$(MAKECMDGOALS)),1)
MAKEFLAGS += --jobs=2
unexport MAKEFLAGS
endif

# Without PYTHON, the environment keeps its interpreter.
WHICH := -c 'import sys; print(sys.base_prefix, sys.version)' 2>&1 || true
ifneq ($(PYTHON),)
ifneq ($(shell "$$(sh .ci/python $(PYTHON) 2>/dev/null)" $(WHICH)),$(shell $(PY) $(WHICH)))
.PHONY: $(VENV)/.made
endif
endif

# Only a directory that this rule has made is cleared.
$(VENV)/.made:
	@python=$$(sh .ci/python $(PYTHON)) && sh .ci/prerequisites "$$python" && \
	    echo "making $(VENV) with $$python" && "$$python" -m venv $(if $(wildcard $@),--clear )$(VENV)
	@touch $@

$(VENV)/.cython: $(VENV)/.made pyproject.toml
	$(INSTALL) "setuptools>=84.2" "Cython>=3.3.2"
	@touch $@

# pip would hide the progress of the build. So it installs only the link to this tree.
# Extras come in steps of their own, because a package without a wheel for this Python needs an isolated build.
$(VENV)/.cli: $(VENV)/.cython
	PAXOS_BUILD_NOTHING=1 $(INSTALL) --no-build-isolation --no-deps --editable .
	$(INSTALL) "cypaxos[cli]"
	@touch $@

$(VENV)/.test: $(VENV)/.cli
	$(INSTALL) "cypaxos[test]"
	@touch $@

# The extra dev includes the extra site.
$(VENV)/.dev: $(VENV)/.test
	$(INSTALL) "cypaxos[dev]"
	@touch $@ $(VENV)/.site

$(VENV)/.site: $(VENV)/.test
	$(INSTALL) "cypaxos[site]"
	@touch $@

# No extra has atheris, because it has wheels for few platforms, and none for Python 3.15.
$(VENV)/.fuzz: $(VENV)/.made
	$(INSTALL) --only-binary atheris "atheris>=3.1; python_version < '3.15'"
	@touch $@

$(VENV)/.peers: $(VENV)/.made benchmarks/peers/requirements.txt
	$(INSTALL) --requirement benchmarks/peers/requirements.txt
	@touch $@

# Other people's programs have folders of their own, so they change no version that the other tests use.
$(VENV)/.programs-%: $(VENV)/.made tests/third_party/%.txt
	rm -rf $(VENV)/programs/$*
	$(INSTALL) --no-deps --target $(VENV)/programs/$* \
	    --requirement tests/third_party/$*.txt
	@touch $@

# setup.py holds the compiler directives, which Cython does not look at when it decides what is up to date.
build/.directives: setup.py
	@rm -rf build/cython-release
	@mkdir -p build && touch $@

# Each Python has its own compiled modules, side by side in the tree.
$(VENV)/.package: $(VENV)/.cython build/.directives $(filter-out tests/%,$(SOURCES))
	$(PY) setup.py --quiet build_ext --inplace
	@touch $@

# Only tests need the modules below tests/model_checking.
$(VENV)/.built: $(VENV)/.package $(SOURCES)
	PAXOS_BUILD_TEST_MODULES=1 $(PY) setup.py --quiet build_ext --inplace
	@touch $@

build: $(VENV)/.built $(VENV)/.test

# -- what people ask for

demo: $(VENV)/.package $(VENV)/.cli
	$(PY) -m paxos demo $(ARGS)

test: build
	$(PYTEST) $(TESTS) --tier=quick $(ARGS)

test-all: build
	$(PYTEST) $(TESTS) --tier=all $(ARGS)

check:
	bash .ci/run

nightly:
	bash .ci/run nightly

include .ci/long_tests.mk

bench: build
	$(PY) -m pytest --benchmark $(ARGS)

peers: build $(VENV)/.peers
	PYTHONPATH=.:benchmarks:tests/support $(PY) -m peers $(ARGS)

instructions: build
	$(TOOL) ci.instructions $(ARGS)

lint: build $(VENV)/.dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	@echo cython-lint; PATH="$(abspath $(BIN)):$$PATH" cython-lint $(CYTHON)
	$(BIN)/mypy
	$(BIN)/mypy tests/ci/static_analysis/typed_program.py examples
	$(PY) -m mypy.stubtest --allowlist .ci/stubtest_allowlist --ignore-unused-allowlist $(STUBS)
	rm -f build/readme_*.py
	awk '/^```/ { python = /python/; number += python; next } python { print > ("build/readme_" number ".py") }' README.md
	$(BIN)/mypy --strict build/readme_*.py

# Always from the start, because Sphinx does not repeat its warnings about the pages that it has read before.
site: build $(VENV)/.site
	rm -rf build/site build/site-cache
	$(PY) -m sphinx --quiet --fail-on-warning --conf-dir docs --doctree-dir build/site-cache . build/site
	@echo "open build/site/index.html"

format: $(VENV)/.dev
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

wheel: $(VENV)/.dev
	bash wheels/build.sh $(PY)

clean:
	rm -rf build dist wheelhouse *.egg-info $(shell find paxos tests/model_checking -name "*.so")
