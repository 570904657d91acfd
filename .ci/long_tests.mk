##
## The parts of `make check` and `make nightly`, with examples of ARGS. `.ci/run list` shows what CI runs.
##
## make simulate             simulated clusters under random faults                  --help
## make simulate-log         a log on a simulated disk, for a range of seeds         "0 10000"
## make simulate-leases      leases of an idle cluster, for simulated seconds        1000000
## make model-check          every order of events in a small cluster                --list
## make model-check-changes  the same, for each sequence of two changes of voters    --help
## make search-schedules     a guided search over schedules of up to six cores       "--seconds 3600"
## make faults               real processes under faults; needs Go                   --help
## make fuzz                 decoders, replicas and ports in libFuzzer; needs clang  --help
## make corrupt-bytes        changes each byte of a data directory: 15 minutes       "--every 20 --scan 20"
## make sanitizers           unit tests on a build that checks memory and overflow   "-k name"
## make mutants              bugs put in on purpose: is each of them caught?         "-k name"
## make mutant-sample        generated bugs: which of them do the tests miss?        --help
## make coverage             what simulations alone reach of protocol and log        "--seeds 300"
## make test-long            the long tests: model checks and many simulated runs    "-k name"
## make test-programs        tests that need other programs, such as Prometheus      "-k name"
## make test-django          Django's own tests, on a file and on three nodes        "schema migrations"
## make test-pages           run.md and backup.md under systemd, with MinIO; as root --help
## make test-newest          make demo and make test on Python 3.15, and a cluster of two Pythons
## make cross-compile        compiles all modules for macOS and for musl             x86_64-macos
## make compiler-hints       what Cython and the C compiler say of slow or narrowing code
##
## test-long, test-programs and mutants take PART="not nightly" for the shorter or more important tests, and PART=nightly for
## the others.

MARKED = $(PYTEST) $(1) -m "$(2)$(if $(PART), and $(PART))" $(ARGS)
PROGRAMS = .dev .peers .programs-light .programs-s3 .programs-uwsgi $(if $(findstring not nightly,$(PART)),,.programs-heavy)

.PHONY: test-long test-programs mutants mutant-sample simulate model-check model-check-changes \
    search-schedules faults fuzz simulate-log simulate-leases corrupt-bytes sanitizers coverage test-django test-pages \
    test-newest cross-compile compiler-hints

test-long: build
	$(call MARKED,$(TESTS),long)

test-programs: build $(addprefix $(VENV)/,$(PROGRAMS))
	sh .ci/programs && $(call MARKED,$(TESTS),programs)

mutants: build
	$(call MARKED,tests/mutation tests/model_checking,mutants)

mutant-sample: build
	$(TOOL) mutation.sampling $(ARGS)

simulate: build
	$(TOOL) simulation $(ARGS)

model-check: build
	$(TOOL) model_checking.explore $(ARGS)

model-check-changes: build
	$(TOOL) model_checking.explore_changes $(ARGS)

search-schedules: build
	$(TOOL) model_checking.search $(ARGS)

faults: build
	$(TOOL) end_to_end.faults $(ARGS)

fuzz: build $(VENV)/.fuzz
	$(TOOL) fuzz $(ARGS)

simulate-log: build
	$(TOOL) mutation.hunt log $(or $(ARGS),0 1000)

simulate-leases: build
	$(TOOL) simulation.idle_leases $(or $(ARGS),1000)

corrupt-bytes: build
	$(TOOL) end_to_end.faults.corruption --nodes 3 $(ARGS) && $(TOOL) end_to_end.faults.corruption --nodes 1 $(ARGS)

sanitizers: build
	PAXOS_BUILD_TEST_MODULES=1 bash .ci/debug_test.sh $(abspath $(PY)) $(ARGS)

coverage: build
	PAXOS_BUILD_TEST_MODULES=1 $(PY) .ci/sim_coverage.py $(ARGS)

test-django: build
	PYTHONPATH=tests/support $(PY) tests/sql/django_suite.py $(ARGS)

test-pages: build
	$(TOOL) end_to_end.runbooks $(ARGS)

NEWEST := PYTHON=python3.15 VENV=build/venv-3.15
# These tests compare the results of two interpreters; see tests/support/other_pythons.py.
MIXED   = $(shell grep -rl --include="test_*.py" "other_pythons" tests)

test-newest: build
	$(MAKE) demo $(NEWEST) ARGS=
	$(MAKE) test $(NEWEST)
	PAXOS_OTHER_PYTHONS=$(abspath $(PY)) $(MAKE) test $(NEWEST) TESTS="$(MIXED)"

cross-compile: build $(VENV)/.dev
	$(PY) .ci/cross.py $(ARGS)

compiler-hints: build
	$(PY) .ci/performance_hints.py && $(PY) .ci/narrowed_numbers.py
