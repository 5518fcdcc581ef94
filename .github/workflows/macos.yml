# The only check on a real Mac. This workflow has not run on GitHub yet.
name: macos

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make demo
      # Without CI, because the tests that need Linux are skipped.
      - run: env -u CI make test
      - name: Check types for macOS
        run: '"$(scripts/venv dev)/bin/python" -m tests.support.macos.check_types'
