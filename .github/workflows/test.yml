name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      models:
        description: Models for make test-models
        type: choice
        options: [135m, 1.7b, all]
        default: 135m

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
        os: [ubuntu-24.04, macos-15] # macos-15 is Apple silicon
        suite: [tests, models]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - name: Install micromamba, which provides the llama.cpp programs
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make env llamacpp llama-server

      - name: Quick tests
        if: matrix.suite == 'tests'
        run: make test
      - name: Long tests
        if: matrix.suite == 'tests' && !cancelled()
        run: .venv/bin/pytest -q -n 4 --dist loadfile -m "long and not system and not accept"

      - name: Real models
        if: matrix.suite == 'models'
        env:
          MODELS: ${{ inputs.models || '135m' }}
        run: make test-models MODELS="$MODELS"
