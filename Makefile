# The README's two commands are `make test` and `make demo`; each does all the set-up it needs, once.
#   make demo         three nodes, a killed leader, the proof that nothing is lost    ARGS="--json" and so on
#   make quick        tests of protocol and log: seconds
#   make test         all that a contributor needs to trust a change: minutes         ARGS="-k name" picks some
#                     the same in random order; it prints the seed                    ARGS="--random-order-bucket=global"
#   make check        what CI runs for each change: tests, lint, most proofs, a mutant of each rule, wheel
#   make nightly      the rest: the longest proofs, all other mutants, fuzzing, sanitizers, long benchmarks
# Proofs, which those two run as a whole or in a shorter form:
#   make proofs       long explorations and many simulated lives
#   make mutants      bugs put in on purpose: is each of them caught?                 ARGS="-k name" picks some
#   make campaign     simulated clusters under random faults                          ARGS="--seeds 0:1000", ARGS=--help
#   make explore      scopes of the explorer                                          ARGS="--list", ARGS="return three"
#   make fuzz         decoders and replicas under libFuzzer; needs clang              ARGS="frames --seconds 600", ARGS=--help
#   make log-lives    lives of a log on a simulated disk                              ARGS="0 10000"
#   make idle-leases  leases of an idle cluster, for many simulated seconds           ARGS=1000000
#   make faults       real processes under faults, judged by Porcupine; needs Go      ARGS="--seconds 3600", ARGS=--help
#   make corruption-rounds   damaged data directories
# And:
#   make mutant-sample  generated bugs: which of them does `make test` miss?          ARGS="--seed 7", ARGS=--help
#   make programs     tests that need other programs, such as Prometheus and Ray          PART="not nightly" is shorter
#   make newest       some tests on the newest Python, and a cluster of two Pythons; needs python3.15 or micromamba
#   make lint         ruff, mypy --strict, stubs against the compiled modules
#   make site         the documentation site, in build/site; a broken link fails it
#   make debug-test   unit tests on a build with sanitizers and with checks of bounds, overflow and None
#   make sim-coverage what simulations alone reach of protocol and log                ARGS="--seeds 300"
#   make bench        `pytest --benchmark`: about 4 minutes                           ARGS="-m long" runs the others
#   make instructions instructions per value against the baseline; needs valgrind     ARGS=--record
#   make peers        the library beside dragonboat, etcd, PostgreSQL and others      ARGS=--help
#   make django-suite Django's own tests, on a plain file and on three nodes          ARGS="schema migrations"
#   make cross        compiles all modules for macOS and for musl, and runs nothing   ARGS=x86_64-macos
#   make wheel        a wheel, repaired, in wheelhouse/
# PYTHON names the interpreter of the virtual environment (3.11 or later). Another one makes the environment anew.

PYTHON ?= python3
VENV   ?= .venv
ARGS   ?=
# `make check` and `make nightly` each take a part of the proofs, the mutants and the programs, by this expression of markers.
PART   ?=
BIN    := $(VENV)/bin
PY     := $(BIN)/python
# Tests wait for disks and timers more than for processors, so there are more workers than those. With four workers, two
# processors were idle for a quarter of `make test`. Proofs mostly compute.
WORKERS ?= $(if $(filter test,$@),7,4)
# Only the plugins that tests need. If pytest looked for plugins, it would also compile all of Hypothesis and of this package a
# second time, to rewrite their assertions.
PLUGINS := --disable-plugin-autoload $(addprefix -p ,xdist timeout random_order hypothesispytest paxos.testing.plugin)
PYTEST   = $(PY) -m pytest -n $(WORKERS) --dist worksteal $(PLUGINS)
PROOF   := PYTHONPATH=tests:tests/support $(PY) -m

# The modules below tests/proof are built as well. A wheel has none of them.
export PAXOS_PROOF = 1

# Tests start hundreds of interpreters. Without bytecode files each of them would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

# Every compiled module that Python sees something of has a stub.
STUBS   := $(subst /,.,$(patsubst %.pyi,%,$(shell find paxos -name "_*.pyi")))
SOURCES := $(shell find paxos tests/proof -name "*.pyx" -o -name "*.pxd") setup.py

.PHONY: build demo quick test check nightly programs proofs mutants mutant-sample campaign explore log-lives idle-leases corruption-rounds faults lint site format hints cross \
        debug-test newest sim-coverage bench bench-once peers wheel failover fuzz instructions django-suite clean

# -- set-up: a stamp each, so that nothing is done twice

# Without PYTHON, the environment keeps its interpreter.
WHICH := -c 'import sys; print(sys.base_prefix, sys.version)' 2>&1 || true
ifneq ($(origin PYTHON),file)
ifneq ($(shell $(PYTHON) $(WHICH)),$(shell $(PY) $(WHICH)))
.PHONY: $(VENV)/.made
endif
endif

# Only a directory that this rule has made is cleared.
$(VENV)/.made:
	@sh .ci/prerequisites $(PYTHON)
	$(PYTHON) -m venv $(if $(wildcard $@),--clear )$(VENV)
	@touch $@

# The extra comes in a step of its own, because a package without a wheel for this Python needs an isolated build.
$(VENV)/.test: $(VENV)/.made pyproject.toml | build/.directives
	$(PY) -m pip install --quiet --disable-pip-version-check "setuptools>=77" "Cython>=3.1"
	$(PY) -m pip install --quiet --disable-pip-version-check --no-build-isolation --no-deps --editable .
	$(PY) -m pip install --quiet --disable-pip-version-check "cypaxos[test]"
	@touch $@

$(VENV)/.dev: $(VENV)/.test
	$(PY) -m pip install --quiet --disable-pip-version-check --no-build-isolation --editable ".[dev]"
	@touch $@ $(VENV)/.site

# The extra dev includes this one.
$(VENV)/.site: $(VENV)/.test
	$(PY) -m pip install --quiet --disable-pip-version-check --no-build-isolation --editable ".[site]"
	@touch $@

# No extra has atheris, because it has wheels for few platforms.
$(VENV)/.fuzz: $(VENV)/.made
	$(PY) -m pip install --quiet --disable-pip-version-check --only-binary atheris "atheris>=3.0"
	@touch $@

$(VENV)/.peers: $(VENV)/.made benchmarks/peers/requirements.txt
	$(PY) -m pip install --quiet --disable-pip-version-check --requirement benchmarks/peers/requirements.txt
	@touch $@

# Other people's programs have folders of their own, so they change no version that the other tests use.
$(VENV)/.programs-%: $(VENV)/.made tests/programs/%.txt
	rm -rf $(VENV)/programs/$*
	$(PY) -m pip install --quiet --disable-pip-version-check --no-deps --no-compile --target $(VENV)/programs/$* \
	    --requirement tests/programs/$*.txt
	@touch $@

# setup.py holds the compiler directives, which Cython does not look at when it decides what is up to date.
build/.directives: setup.py
	@rm -rf build/cython-release
	@mkdir -p build && touch $@

build/.built: $(VENV)/.test build/.directives $(SOURCES)
	$(PY) setup.py --quiet build_ext --inplace
	@touch $@

build: build/.built

# -- what people ask for

quick: build
	$(PYTEST) tests/native/protocol tests/native/log $(ARGS)

test: build
	$(PYTEST) tests -m "not proof and not mutants and not programs" $(ARGS)

check:
	bash .ci/run

nightly:
	bash .ci/run nightly

programs: build $(VENV)/.dev $(VENV)/.peers $(VENV)/.programs-light $(VENV)/.programs-s3 \
          $(if $(findstring not nightly,$(PART)),,$(VENV)/.programs-heavy)
	@sh .ci/programs
	$(PYTEST) tests -m "programs$(if $(PART), and $(PART))" $(ARGS)

proofs: build
	$(PYTEST) tests -m "proof$(if $(PART), and $(PART))" $(ARGS)

mutants: build
	$(PYTEST) tests/proof -m "mutants$(if $(PART), and $(PART))" $(ARGS)

mutant-sample: build
	$(PROOF) proof.sampling $(ARGS)

campaign: build
	$(PROOF) campaign $(ARGS)

explore: build
	$(PROOF) proof.explore $(ARGS)

fuzz: build $(VENV)/.fuzz
	$(PROOF) fuzz $(ARGS)

instructions: build
	$(PROOF) instructions $(ARGS)

log-lives: build
	$(PROOF) proof.hunt log $(or $(ARGS),0 1000)

idle-leases: build
	$(PROOF) proof.idle_leases $(or $(ARGS),1000)

demo: build
	$(PY) -m paxos demo $(ARGS)

bench: build
	$(PY) -m pytest --benchmark $(ARGS)

peers: build $(VENV)/.peers
	PYTHONPATH=benchmarks:tests/support $(PY) -m peers $(ARGS)

django-suite: build
	PYTHONPATH=tests/support $(PY) tests/sql/django_suite.py $(ARGS)

# Each benchmark once and untimed, also the long ones, so that they cannot rot.
bench-once: build
	$(PY) -m pytest --benchmark --benchmark-disable $(ARGS)

lint: build $(VENV)/.dev
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/mypy tests/support/typed_commands.py examples
	$(PY) -m mypy.stubtest --allowlist .ci/stubtest_allowlist --ignore-unused-allowlist $(STUBS)

# Always from the start, because Sphinx does not repeat its warnings about the pages that it has read before.
site: build $(VENV)/.site
	rm -rf build/site build/site-cache
	$(PY) -m sphinx --quiet --fail-on-warning --conf-dir docs --doctree-dir build/site-cache . build/site
	@echo "open build/site/index.html"

format: $(VENV)/.dev
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

hints: build $(VENV)/.dev
	$(PY) .ci/performance_hints.py
	$(PY) .ci/narrowed_numbers.py

cross: build $(VENV)/.dev
	$(PY) .ci/cross.py $(ARGS)

debug-test: $(VENV)/.test
	bash .ci/debug_test.sh $(abspath $(PY)) $(ARGS)

newest: build
	bash .ci/newest $(abspath $(PY)) $(ARGS)

sim-coverage: $(VENV)/.test
	$(PY) .ci/sim_coverage.py $(ARGS)

wheel: $(VENV)/.dev
	bash wheels/build.sh $(PY)

faults: build
	$(PROOF) faults $(ARGS)

# Every byte of a node's directory flipped, every file cut, lost, doubled: of a node with others, and of one that is alone.
# About a quarter of an hour; ARGS="--every 20 --scan 20" for a look.
corruption-rounds: build
	$(PROOF) proof.corruption --nodes 3 $(ARGS)
	$(PROOF) proof.corruption --nodes 1 $(ARGS)

# How long writes stand still when the leader is killed: ten demonstrations, seconds each, and their median.
failover: build
	@for round in 1 2 3 4 5 6 7 8 9 10; do $(PY) -m paxos demo --json; done | $(PY) -c "import json, statistics, sys; \
	pauses = [json.loads(line)['writes_resumed_s'] for line in sys.stdin]; \
	print('pauses', pauses, 'median', round(statistics.median(pauses), 3), 'longest', max(pauses))"

clean:
	rm -rf build dist wheelhouse *.egg-info $(shell find paxos tests/proof -name "*.so")
