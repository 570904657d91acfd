# A tag such as v0.1.0 makes a release. A start by hand builds and tests the same, and publishes nothing.
# CONTRIBUTING.md has the owner's steps. macOS is in macos.yml.
# The packages and the site are published once the tests and the wheels for x86_64 with glibc have passed. Each wheel for musl or
# ARM is added later, if it passes. If one has failed by chance, run its job again.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    needs: sdist # a wrong tag or address ends the run before the long jobs
    uses: ./.github/workflows/tests.yml

  sdist:
    runs-on: ubuntu-26.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - name: The tag names the version of the package
        if: github.ref_type == 'tag'
        run: grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
      - name: pyproject.toml names this repository
        continue-on-error: ${{ github.event_name != 'push' }} # a trial needs no address
        run: python wheels/description.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - run: python -m pip install build twine
      - run: python -m build --sdist && python -m twine check --strict dist/*.tar.gz
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: dist-source
          path: dist/*.tar.gz
          if-no-files-found: error

  # Each wheel has a job of its own, so that a failure costs only that wheel. The release waits for these three.
  wheels:
    needs: sdist
    runs-on: ubuntu-26.04
    timeout-minutes: 100
    strategy:
      fail-fast: false
      matrix:
        python: &pythons [cp314, cp314t, cp315]
        platform: [manylinux_x86_64]
    steps: &build-and-test
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          name: dist-source
      - run: python -m pip install cibuildwheel==4.4.0
      # From the sdist, so that a file that it lacks shows here and not at a user's.
      - run: python -m cibuildwheel --only ${{ matrix.python }}-${{ matrix.platform }} --output-dir wheelhouse cypaxos-*.tar.gz
        timeout-minutes: 90 # a step that hangs fails, whereas a job that hangs is cancelled
      # This step runs only if the tests of the wheel have passed. So each artifact may be published.
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: dist-${{ matrix.platform }}-${{ matrix.python }}
          path: wheelhouse/*.whl
          if-no-files-found: error

  # The library has never run on musl or ARM. The job pypi must not need these two jobs: `needs` waits for a whole matrix,
  # even with continue-on-error, and a job can wait a day for its runner.
  musl-wheels:
    needs: wheels # an account has few runners, and the jobs of the release get them first
    runs-on: ubuntu-26.04
    timeout-minutes: 100
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        python: *pythons
        platform: [musllinux_x86_64]
    steps: *build-and-test

  arm-wheels:
    needs: wheels
    runs-on: ubuntu-26.04-arm
    timeout-minutes: 100
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        python: *pythons
        platform: [manylinux_aarch64, musllinux_aarch64]
    steps: *build-and-test

  site:
    runs-on: ubuntu-26.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - run: make site PYTHON=python
      - uses: actions/upload-pages-artifact@184611a949513b20f61dfa428290541c8711cfdf # v5.0.1
        with:
          path: build/site

  # Only the jobs below may publish, and they run no code of the project.
  pypi:
    if: github.event_name == 'push'
    needs: [tests, sdist, wheels, site]
    runs-on: ubuntu-26.04
    environment: pypi
    permissions:
      id-token: write # trusted publishing
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          name: dist-source
          path: dist
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          pattern: dist-manylinux_x86_64-*
          path: dist
          merge-multiple: true
      # Without skip-existing, a tag that was moved fails here. Otherwise a release could mix the files of two commits.
      - uses: pypa/gh-action-pypi-publish@7245906fb61fa33a13554f9d5fb856fe61758086 # v1.14.3

  # These two jobs add the wheels that have passed, also if others have failed. They run again after a wheel's job is
  # repeated, so they skip what PyPI already has.
  pypi-musl:
    if: ${{ !cancelled() && needs.pypi.result == 'success' }}
    needs: [pypi, musl-wheels]
    runs-on: ubuntu-26.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          pattern: dist-musllinux_x86_64-*
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@7245906fb61fa33a13554f9d5fb856fe61758086 # v1.14.3
        if: hashFiles('dist/*.whl') != ''
        with:
          skip-existing: true

  pypi-arm:
    if: ${{ !cancelled() && needs.pypi.result == 'success' }}
    needs: [pypi, arm-wheels]
    runs-on: ubuntu-26.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          pattern: dist-*_aarch64-*
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@7245906fb61fa33a13554f9d5fb856fe61758086 # v1.14.3
        if: hashFiles('dist/*.whl') != ''
        with:
          skip-existing: true

  pages:
    needs: pypi
    runs-on: ubuntu-26.04
    environment: github-pages
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@368f82528645a54fb793d4d04e342629a3f51346 # v5.0.1
