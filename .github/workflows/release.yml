name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # Installs the deb, inspects the RPMs, and upgrades from the last release. A job of its own, because both steps overwrite
  # target/dist.
  test:
    runs-on: ubuntu-latest
    container:
      image: debian:bookworm
      options: --privileged --init
    timeout-minutes: 180
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl gcc git libc6-dev
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.100
      # The checkout belongs to another user than the container's, and the tests ask git for files and commits.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Compiling it would take longer than the tests.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-semver-checks@0.51.0
      - run: tests/run dist
      - run: tests/run upgrade

  # Debian 12, because the packages must need no newer glibc than it has.
  build:
    runs-on: ubuntu-latest
    container: debian:bookworm
    timeout-minutes: 120
    steps:
      - run: >
          apt-get update && apt-get install -y --no-install-recommends binutils ca-certificates curl gcc
          gcc-aarch64-linux-gnu gcc-arm-linux-gnueabihf gcc-mingw-w64-x86-64-win32 git libc6-dev libc6-dev-arm64-cross
          libc6-dev-armhf-cross rpm zip
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100
        with:
          targets: aarch64-unknown-linux-gnu, armv7-unknown-linux-gnueabihf, x86_64-unknown-linux-musl, x86_64-pc-windows-gnu
      - name: Check that the tag is the version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: cargo install --locked cargo-deb cargo-generate-rpm
      # The checkout belongs to another user than the container's, and the build asks git for the commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: dist/build release
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: |
            target/dist/fyrd[-_]*
            target/dist/SHA256SUMS
          if-no-files-found: error

  # A job of its own, so that no build script runs with permission to write.
  draft:
    needs: [test, build]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - run: sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" --notes 'See CHANGELOG.md.' -- *
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
