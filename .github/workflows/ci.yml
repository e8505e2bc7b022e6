name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    name: ${{ matrix.command }}
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    # The tests run on Debian's builds of the servers. --init reaps the servers that the tests kill.
    container:
      image: rust:1.100.1-bookworm
      options: --init --shm-size=1g
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command: [tests/run --ci, tests/run --extended, tests/run --matrix oldest newest]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/checks/compatibility reads the commit in tests/last-release.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add rustfmt clippy
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ strategy.job-index }}
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: target/test-failure

  without-servers:
    name: cargo test on ${{ matrix.os }}
    if: github.event_name != 'schedule'
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install # the version in rust-toolchain.toml
      - uses: Swatinem/rust-cache@v2
      - run: cargo test
      - run: cargo test -p inbox-core -p inbox-runtime -p inbox-guarantees

  # Users do not get our lock file or our compiler, so a release by someone else can break them at any time.
  newest:
    name: newest dependencies, ${{ matrix.command }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    container:
      image: rust:1.100.1-bookworm
      options: --init --shm-size=1g
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # The first keeps our compiler, whose messages the compile-fail tests compare. The second installs the newest.
        command: [tests/run, tests/checks/release]
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add rustfmt clippy
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: cargo update
      - run: ${{ matrix.command }}

  fuzz:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - run: tests/fuzz/run 1200
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: fuzz-input
          path: target/test-failure

  # Leaves the archives as artifacts of the run. A manual run tries these builds before there is a tag.
  cli:
    name: CLI for ${{ matrix.target }}
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          # The Linux binaries are static, so that they run in any container.
          - { os: ubuntu-latest, target: x86_64-unknown-linux-musl }
          - { os: ubuntu-24.04-arm, target: aarch64-unknown-linux-musl }
          - { os: macos-latest, target: aarch64-apple-darwin }
          - { os: windows-latest, target: x86_64-pc-windows-msvc, suffix: .exe }
    defaults:
      run:
        shell: bash
    env:
      TARGET: ${{ matrix.target }}
      PROGRAM: inbox${{ matrix.suffix }}
      CARGO_PROFILE_RELEASE_STRIP: symbols
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install && rustup target add "$TARGET"
      - if: runner.os == 'Linux'
        run: |
          sudo apt-get update && sudo apt-get install --yes musl-tools
          echo TARGET_CC=musl-gcc >>"$GITHUB_ENV"
      - run: cargo build --locked --release --target "$TARGET" -p inbox-console --features cli
      - name: Check the version, and create the archive and its checksum
        run: |
          cp "target/$TARGET/release/$PROGRAM" .
          version=$("./$PROGRAM" --version)
          version=v${version#inbox }
          [ "$GITHUB_REF_TYPE" != tag ] || [ "$version" = "$GITHUB_REF_NAME" ]
          archive=inbox-$version-$TARGET.tar.gz
          tar -czf "$archive" "$PROGRAM" LICENSE-APACHE LICENSE-MIT
          # macOS may lack sha256sum. Both programs write the format that `sha256sum --check` reads.
          (sha256sum "$archive" || shasum --algorithm 256 "$archive") >"$archive.sha256"
      - uses: actions/upload-artifact@v4
        with:
          name: inbox-${{ matrix.target }}
          path: inbox-*.tar.gz*
          if-no-files-found: error

  # This is the only job that may write to the repository, so it runs none of our code or our dependencies' code.
  release:
    name: attach the CLI to the release
    if: github.ref_type == 'tag'
    needs: [tests, without-servers, cli]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: inbox-*
          merge-multiple: true
      - name: Create the release unless it exists, and attach the archives
        run: |
          if gh release view "$GITHUB_REF_NAME" >/dev/null; then
            gh release upload "$GITHUB_REF_NAME" inbox-*.tar.gz* --clobber
          else
            gh release create "$GITHUB_REF_NAME" inbox-*.tar.gz* --verify-tag --notes "See CHANGELOG.md."
          fi
