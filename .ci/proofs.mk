## make proof KIND=campaign ARGS="--seeds 0:1000". These are the kinds, with examples of ARGS:
##
##   long           the long tests: explorations and many simulated runs    "-k name"
##   programs       tests that need other programs, such as Prometheus      "-k name"
##   mutants        bugs put in on purpose: is each of them caught?         "-k name"
##   mutant-sample  generated bugs: which of them do the tests miss?        --help
##   slow-tests     measures the tests, and chooses those of `make test`
##   campaign       simulated clusters under random faults                  --help
##   explore        every order of events in a small cluster                --list
##   changes        the same, for each sequence of two changes of voters    --help
##   search         a guided search over schedules of up to six cores       "--seconds 3600"
##   faults         real processes under faults; needs Go                   --help
##   fuzz           decoders, replicas and ports in libFuzzer; needs clang  --help
##   log            a log on a simulated disk, for a range of seeds         "0 10000"
##   leases         leases of an idle cluster, for simulated seconds        1000000
##   corruption     damages each byte of a data directory: 15 minutes       "--every 20 --scan 20"
##   sanitizers     unit tests on a build that checks memory and overflow   "-k name"
##   coverage       what simulations alone reach of protocol and log        "--seeds 300"
##   django         Django's own tests, on a file and on three nodes        "schema migrations"
##   pages          run.md and backup.md under systemd, with MinIO; as root  --help
##   lowest         a build with the lowest versions that pyproject.toml allows
##   newest         some tests on Python 3.15; needs it, or micromamba
##   cross          compiles all modules for macOS and for musl             x86_64-macos
##   hints          what Cython and the C compiler say of slow or narrowing code
##
## The first three take PART="not nightly" for the shorter or more important tests, and PART=nightly for the others.
## `.ci/run list` shows what CI runs.

MARKED = $(PYTEST) $(1) -m "$(2)$(if $(PART), and $(PART))" $(ARGS)

run.long          = $(call MARKED,$(TESTS),proof)
run.programs      = sh .ci/programs && $(call MARKED,$(TESTS),programs)
run.mutants       = $(call MARKED,tests/proof,mutants)
run.mutant-sample = $(TOOL) proof.sampling $(ARGS)
run.slow-tests    = $(TOOL) proof.slow_tests $(ARGS)
run.campaign      = $(TOOL) campaign $(ARGS)
run.explore       = $(TOOL) proof.explore $(ARGS)
run.changes       = $(TOOL) proof.explore_changes $(ARGS)
run.search        = $(TOOL) proof.search $(ARGS)
run.faults        = $(TOOL) faults $(ARGS)
run.fuzz          = $(TOOL) fuzz $(ARGS)
run.log           = $(TOOL) proof.hunt log $(or $(ARGS),0 1000)
run.leases        = $(TOOL) proof.idle_leases $(or $(ARGS),1000)
run.corruption    = $(TOOL) proof.corruption --nodes 3 $(ARGS) && $(TOOL) proof.corruption --nodes 1 $(ARGS)
run.sanitizers    = PAXOS_PROOF=1 bash .ci/debug_test.sh $(abspath $(PY)) $(ARGS)
run.coverage      = PAXOS_PROOF=1 $(PY) .ci/sim_coverage.py $(ARGS)
run.django        = PYTHONPATH=tests/support $(PY) tests/sql/django_suite.py $(ARGS)
run.pages         = $(TOOL) pages $(ARGS)
run.lowest        = bash .ci/lowest $(abspath $(PY)) $(ARGS)
run.newest        = bash .ci/newest $(abspath $(PY)) $(ARGS)
run.cross         = $(PY) .ci/cross.py $(ARGS)
run.hints         = $(PY) .ci/performance_hints.py && $(PY) .ci/narrowed_numbers.py

needs.programs = .dev .peers .programs-light .programs-pydantic .programs-s3 $(if $(findstring not nightly,$(PART)),,.programs-heavy)
needs.fuzz     = .fuzz
needs.cross    = .dev

ifdef run.$(KIND)
proof: build $(addprefix $(VENV)/,$(needs.$(KIND)))
	$(run.$(KIND))
else
proof:
	@sed -n 's/^## \{0,1\}//p' .ci/proofs.mk
	@$(if $(KIND)$(ARGS)$(PART)$(filter-out tests,$(TESTS)),echo "$(if $(KIND),There is no KIND=$(KIND),KIND= is missing). Take one from this list." >&2; exit 2)
endif
