name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  # A job of its own, so that a lint error neither delays the tests nor hides their results.
  lint:
    runs-on: ubuntu-latest
    # The findings of shellcheck depend on its version.
    container: debian:bookworm
    timeout-minutes: 30
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl gcc git libc6-dev
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
        with:
          components: rustfmt, clippy
      - uses: Swatinem/rust-cache@v2
      # The checkout belongs to another user than the container's, and git lists the scripts to check.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: tests/run lint

  # All tests, beside the real Serf and the other programs that Fyrd works with, in Debian's versions.
  linux:
    runs-on: ubuntu-latest
    container:
      image: debian:bookworm
      # The init reaps handlers that outlive their agent. The power-cut tests keep disk images of 24 MiB in /dev/shm, which
      # has 64 MiB by default.
      options: --privileged --init --shm-size=2g
    timeout-minutes: 120
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl gcc git libc6-dev
      - uses: actions/checkout@v5
        with:
          # The upgrade test compiles the last release.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      # The checkout belongs to another user than the container's, and the tests ask git for files and commits.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run --no-lint

  # Hosts with the last release, which is compiled from the history.
  upgrade:
    runs-on: ubuntu-latest
    container:
      image: debian:bookworm
      options: --privileged --init
    timeout-minutes: 120
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl gcc git libc6-dev
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      # The checkout belongs to another user than the container's, and the tests ask git for files and commits.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Compiling it would take longer than the tests.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-semver-checks@0.51.0
      - run: tests/run upgrade

  # All other systems, as far as the compiler can tell.
  systems:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      - run: tests/run systems

  # On Linux, the tests run the program for Windows under wine.
  windows:
    runs-on: windows-latest
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo build --locked
      - name: Start an agent, list its members, and let it leave
        timeout-minutes: 2
        run: |
          target/debug/fyrd agent -node=w1 -bind=127.0.0.1 &
          until target/debug/fyrd members -name=w1 -status=alive | grep w1; do sleep 1; done
          target/debug/fyrd leave
          wait $!
      - run: cargo test --locked --no-fail-fast
        if: ${{ !cancelled() }}

  # The archive is cross-compiled with MinGW-w64, as in a release. The job above builds with MSVC.
  windows-archive:
    runs-on: ubuntu-latest
    container: debian:bookworm
    timeout-minutes: 60
    steps:
      - run: >
          apt-get update && apt-get install -y --no-install-recommends binutils ca-certificates curl gcc
          gcc-mingw-w64-x86-64-win32 git libc6-dev zip
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
        with:
          targets: x86_64-pc-windows-gnu
      - uses: Swatinem/rust-cache@v2
      # The checkout belongs to another user than the container's, and the build asks git for the commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: dist/build zip
      - uses: actions/upload-artifact@v6
        with:
          name: windows-archive
          path: target/dist/fyrd-*-windows.zip
          if-no-files-found: error

  windows-service:
    needs: windows-archive
    runs-on: windows-latest
    timeout-minutes: 10
    defaults:
      run:
        # Version 5.1, which comes with Windows.
        shell: powershell
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          name: windows-archive
      - run: Expand-Archive (Get-Item fyrd-*-windows.zip).FullName unpacked
      - run: .\tests\windows\service.ps1 (Get-Item unpacked\*\fyrd.exe).FullName
      - run: Get-WinEvent -ProviderName Fyrd | Format-List TimeCreated, Message
        if: failure()

  # The steps are those of docs/systems.md#macos.
  macos:
    runs-on: macos-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo install --locked --debug --path .
      - name: Install the agent as the manual says
        run: |
          steps=$(.github/manual-block docs/systems.md 'not run: needs macOS; the macos job installs with this block')
          bash -exc "$steps"
      - name: Start it, check who can command it, and stop it
        timeout-minutes: 3
        run: |
          echo "{\"bind\": \"127.0.0.1\", \"encrypt_key\": \"$(fyrd keygen)\"}" | sudo tee /usr/local/etc/fyrd/agent.json >/dev/null
          sudo launchctl bootstrap system /Library/LaunchDaemons/fyrd.plist
          until fyrd members; do sleep 1; done
          sudo fyrd keys rotate
          if fyrd keys list || cat /usr/local/etc/fyrd/agent.json; then exit 1; fi
          sudo launchctl bootout system/fyrd
      - run: cargo test --locked --no-fail-fast
        if: ${{ !cancelled() }}

  # The searchable manual. A dead link fails the build.
  book:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo install mdbook --locked --version 0.5.2
      - run: mdbook build
      - uses: actions/upload-artifact@v6
        with:
          name: manual
          path: target/book

  # Licences, one version of each library, where they come from, and what is known against them.
  dependencies:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
