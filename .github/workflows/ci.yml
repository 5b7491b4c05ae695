name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories appear without a commit.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/run
          - make test-system
          - make test-all ONLY='system-long operations-long nvme-quick'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      # Tests make loop devices, mounts and network namespaces, and need a disk with direct IO.
      options: --privileged --init --shm-size 4g
      volumes:
        - /dev:/dev
        - /mnt:/var/tmp
    env:
      CARGO_TARGET_DIR: /var/tmp/target
      OGEE_CACHE: /var/tmp/cache
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: rustup component add clippy rustfmt && apt-get update
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: /var/tmp/cache/logs

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: make deny
