name: tests

on:
  push:
    branches: ["**"] # a tag gets these jobs through release.yml
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-26.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.14t", "3.15"]
        portable: [""]
        include:
          - { python: "3.15", portable: "1" } # the calls that macOS uses
    env:
      PAXOS_PORTABLE: ${{ matrix.portable }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: ${{ matrix.python }}
      - run: make test-all PYTHON=python

  # As root in Debian, so that .ci/programs finds its packages, and the tests get network namespaces and mounts.
  check:
    runs-on: ubuntu-26.04
    timeout-minutes: 360
    container:
      image: python:3.14-trixie # atheris and Ray have no build for 3.15
      options: --privileged --init
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # with other tools than those of its baseline, `make instructions` builds the commit of the baseline
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@d8cbb8045d7f43706b9177cceb36c1f91a6644d5 # v7.1.0
        with:
          go-version-file: tests/end_to_end/faults/porcupine/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
      - run: apt-get update -qq && apt-get install -qq --no-install-recommends iproute2
      - run: make check
        if: github.event_name != 'schedule'
      - run: make nightly
        if: github.event_name == 'schedule'
