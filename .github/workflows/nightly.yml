name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Simulations of 3,000 hosts, and worlds that no earlier run has seen. A failed world prints its seed, and the command that
  # repeats it.
  campaign:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      - run: tests/run nightly
        env:
          FYRD_SEEDS: "5000"
          FYRD_TEST_TIMEOUT: "4800"

  # Operator actions on real agents. The container has Debian's Serf, and its init reaps handlers that outlive their agent.
  operator-campaign:
    runs-on: ubuntu-latest
    container:
      image: debian:bookworm
      options: --init
    timeout-minutes: 120
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl gcc git libc6-dev serf
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --test agent -- --include-ignored --nocapture chosen_seeds
        env:
          FYRD_SEEDS: "150"
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: operator-campaign-logs
          path: target/tmp/operator-campaign-*

  # Each crate's coverage, and the functions that never ran. The agent tests need Debian's packages, and namespaces.
  coverage:
    runs-on: ubuntu-latest
    container:
      image: debian:bookworm
      options: --privileged --init --shm-size=2g
    timeout-minutes: 180
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl gcc git libc6-dev python3
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
        with:
          components: llvm-tools
      - run: tests/run coverage
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: coverage
          path: |
            target/coverage/results/*.txt
            target/coverage/results/*.log
            target/coverage/results/lcov.info

  # Advisories appear without a commit.
  advisories:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
