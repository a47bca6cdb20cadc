name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15, macos-26] # Both Macs are Apple silicon. Only 26 unwires an idle model.
        suite: [tests, models]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install micromamba, which provides lavapipe
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Keep the build of llama.cpp
        uses: actions/cache@v5
        with:
          path: ~/.cache/exo-cli-ci/llama.cpp
          # The build's own key includes the CPU, so each run saves what it has added.
          key: llama.cpp-${{ matrix.os }}-${{ hashFiles('tools/llama-server/*') }}-${{ matrix.suite }}-${{ github.run_id }}
          restore-keys: llama.cpp-${{ matrix.os }}-${{ hashFiles('tools/llama-server/*') }}-
      - run: make env llama-server

      - name: Quick tests
        if: matrix.suite == 'tests'
        run: make test
      - name: Long tests
        if: matrix.suite == 'tests' && !cancelled()
        run: .venv/bin/pytest -q -n 4 --dist loadfile -m "long and not system and not slow and not numerics and not explore"

      - name: Real models
        if: matrix.suite == 'models'
        run: make test-slow TESTS=tests/models

  # A new user's first steps: the README's installation, with no test harness, settings or EXO_* variables.
  first-run:
    runs-on: macos-26
    timeout-minutes: 90
    defaults:
      run:
        shell: bash # sets pipefail
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install uv
        run: |
          mkdir evidence
          brew install uv
          uv tool dir --bin >> "$GITHUB_PATH"
      - name: Install exo
        id: install
        timeout-minutes: 15
        run: uv tool install '.[all]' 2>&1 | tee evidence/install.txt

      - name: Check the machine
        timeout-minutes: 5
        run: |
          { vm_stat; sysctl hw.memsize kern.memorystatus_vm_pressure_level; } | tee evidence/memory.txt
          exo doctor 2>&1 | tee evidence/doctor.txt
      - name: Start a node, so that the report has its hardware and event log
        if: steps.install.outcome == 'success' && !cancelled()
        timeout-minutes: 5
        run: exo node start --detach 2>&1 | tee evidence/node.txt
      - name: Install the pinned llama.cpp, and restart the node
        if: steps.install.outcome == 'success' && !cancelled()
        timeout-minutes: 15
        run: (exo engine install && exo node restart) 2>&1 | tee evidence/engine.txt
      - name: Self-test
        if: steps.install.outcome == 'success' && !cancelled()
        timeout-minutes: 20
        run: exo doctor --self-test 2>&1 | tee evidence/self-test.txt
      - name: Ask the recommended model
        if: steps.install.outcome == 'success' && !cancelled()
        timeout-minutes: 30
        run: |
          exec 2> >(tee evidence/chat-stderr.txt >&2)
          exo models fit --recommended -o json | tee evidence/recommended.json
          model=$(jq -er 'first(.items[] | select(.purpose == "chat" and .with_node_like == null)).name' evidence/recommended.json)
          exo place "$model" --overcommit # as a user who accepts the offer, which needs a terminal
          exo chat -m "$model" --stats "What is the capital of France? Answer in one sentence." | tee evidence/answer.txt
          grep -q Paris evidence/answer.txt

      - name: Write the report
        if: steps.install.outcome == 'success' && always()
        timeout-minutes: 5
        run: exo doctor --report evidence/report.json
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: first-run-macos-${{ github.run_attempt }}
          path: evidence
