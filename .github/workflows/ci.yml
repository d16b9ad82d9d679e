name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # A test that the runner cannot run fails, instead of being skipped.
  QUORATE_NO_SKIP: "1"

jobs:
  gate:
    runs-on: ubuntu-24.04
    # The version is fixed, because each Rust release adds lints.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 120
    steps:
      # Build IDs and the upgrade tests need the history.
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: ./.github/actions/make
        with:
          targets: gate

  # The parts of `make test-release`, which as a whole can exceed the time limit of a job.
  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        targets:
          - deny
          - test-rest
          - test-slow
          - test-majors
          - test-upgrade
          - test-simulated model sim mutants
          - differential fuzz
          - chaos ledger marathon storm
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: ./.github/actions/make
        with:
          targets: --keep-going setup ${{ matrix.targets }}

  packages:
    if: github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: ./.github/actions/make
        with:
          targets: dist test-packages
      - uses: actions/upload-artifact@v4
        with: {name: packages, path: dist, if-no-files-found: error}
