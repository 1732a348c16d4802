name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # weekly, because vulnerabilities are also reported in unchanged code
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: build, minutes: 10}
          - {target: generate, minutes: 15}
          - {target: lint, minutes: 20}
          - {target: test, minutes: 20}
          - {target: package, minutes: 20}
          - {target: check, minutes: 60}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build the previous release from the history
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          check-latest: true
          cache-dependency-path: |
            go.sum
            deploy/go.sum
      - uses: actions/setup-node@v6
        with:
          node-version: "26" # for the web UI's linter
      # With CI set, a test fails if its third-party program is missing, and these targets install none.
      - run: env -u CI make ${{ matrix.target }}
      - name: Check that generated files are current
        if: matrix.target == 'generate'
        run: git add --intent-to-add . && git diff --exit-code

  govulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          check-latest: true # the standard library is checked too, so use its latest patch release
          cache-dependency-path: |
            go.sum
            deploy/go.sum
      - run: go run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./...
