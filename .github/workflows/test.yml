# One job per tier. This workflow has not run on GitHub yet; .ci/run is what a change must pass.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tier:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [check, site, test, test-integration, test-browser, test-vm, test-cluster, test-faults, counterparts]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # tests install the previous release from the history
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: |  # tests build images with the older one
            3.11
            3.15
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.target == 'counterparts'
      - name: Allow unprivileged user namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install system packages
        if: startsWith(matrix.target, 'test-') || matrix.target == 'counterparts'
        env:
          TARGET: ${{ matrix.target }}
        run: sudo make setup-host TIERS="${TARGET#test-} ${{ matrix.target == 'test-cluster' && 'alone' || '' }}"
      - run: rustup update stable
        if: matrix.target == 'test-cluster' || matrix.target == 'counterparts'
      # As root, because some tests switch users or create network namespaces, and CI must not skip them.
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" CI=true make ${{ matrix.target }}
