# Each job installs its tools and calls a script, which also runs on the machine of a developer.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # New advisories and new toolchains can break a commit that passed before.
    - cron: "23 4 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: 0
  CARGO_TERM_COLOR: always

jobs:
  check:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, test, verify, full]
        exclude:
          - stage: ${{ github.event_name == 'pull_request' && 'full' || 'none' }}
    # The tests need Chromium and its driver. This image includes both, and Ubuntu has no packages of
    # them that `.ci/install` could install.
    runs-on: ubuntu-26.04
    timeout-minutes: 180
    env:
      # The `rust-version` of the crates. The API listings and the expected compiler messages match the
      # output of this version only.
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # `.ci/run test` builds the last release
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt --no-self-update
      - uses: Swatinem/rust-cache@v2
        # No pull request waits for `.ci/full`, and its many builds would displace the other caches.
        if: matrix.stage != 'full'
        with:
          key: ${{ matrix.stage }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Install cargo-nextest
        # `.config/nextest.toml` keeps the tests that need a whole core apart.
        uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - name: Install mdBook
        if: matrix.stage == 'lint'
        uses: taiki-e/install-action@v2
        with:
          tool: mdbook
      - name: Allow the sandbox of Chromium
        # Ubuntu denies user namespaces to programs without an AppArmor profile.
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      - name: Keep packages from starting servers
        # Redis and Valkey would compete for one port. The tests start their own servers.
        run: printf '#!/bin/sh\nexit 101\n' | sudo install --mode 755 /dev/stdin /usr/sbin/policy-rc.d
      - run: .ci/run ${{ matrix.stage }}
        if: matrix.stage != 'full'
      - run: .ci/full
        if: matrix.stage == 'full'

  libraries:
    name: libraries on ${{ matrix.os }}
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      RUSTUP_TOOLCHAIN: stable
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal --no-self-update
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/libraries
        shell: bash

  # The workflow Release starts after the crates are published, which is too late to find an error.
  program:
    name: the program and its archive on macOS
    runs-on: macos-26
    timeout-minutes: 45
    env:
      RUSTUP_TOOLCHAIN: stable
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal --no-self-update
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Install cargo-about
        run: cargo install --locked --features cli cargo-about@0.9.3
      - run: scripts/dist aarch64-apple-darwin

  minimal-versions:
    name: minimal versions of dependencies
    runs-on: ubuntu-latest
    timeout-minutes: 20
    env:
      RUSTUP_TOOLCHAIN: stable
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal --no-self-update
      - run: .ci/minimal-versions

  deny:
    name: cargo-deny
    runs-on: ubuntu-latest
    timeout-minutes: 15
    env:
      RUSTUP_TOOLCHAIN: stable
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal --no-self-update
      - name: Install cargo-deny
        uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - name: Check bans, licenses and sources
        run: scripts/audit --offline
      - name: Check advisories
        run: scripts/audit
        # A new advisory is not the fault of a pull request. It fails the runs on `main`.
        continue-on-error: ${{ github.event_name == 'pull_request' }}

  docs:
    name: docs as on docs.rs
    runs-on: ubuntu-latest
    timeout-minutes: 20
    env:
      RUSTUP_TOOLCHAIN: nightly
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install nightly --profile minimal --no-self-update
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/docs
