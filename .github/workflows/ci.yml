# Runs each job of .ci/run on a machine of its own. The checks themselves are defined there.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    name: ${{ matrix.job }} ${{ matrix.shard }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: buildpack-deps:bookworm-scm # Debian 12 with git
      # The tests mount file systems, trace processes and leave orphans for PID 1 to reap.
      options: --privileged --init --shm-size=8g
    strategy:
      fail-fast: false
      matrix:
        include:
          - {job: static}
          - {job: python, shard: 1/3}
          - {job: python, shard: 2/3}
          - {job: python, shard: 3/3}
          - {job: compatibility}
          - {job: packages}
          - {job: core}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the programs of the last release are read from the history
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.job == 'packages'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: |
            build/ccache
            build/cython
          key: compilers-${{ matrix.job }}-${{ github.sha }}
          restore-keys: compilers-${{ matrix.job }}-
      - run: bash .ci/run ${{ matrix.job }}
        env:
          DSM_SHARD: ${{ matrix.shard }}
          DSM_ROTATION: ${{ github.run_number }} # a repeated run selects the same cases
          # The default build of PyTorch includes CUDA, and can fill the disk.
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: orders-${{ strategy.job-index }}
          path: build/orders
