# All checks, for forks on GitHub.
name: test
on:
  push:
    branches: [main]
  pull_request:
jobs:
  # README's test command, as a new user runs it: without root and without other tools.
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: scripts/test quick

  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      # Formatting and lints change with each release. scripts/test reads this line.
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy
      - uses: Swatinem/rust-cache@v2
      - run: scripts/test fmt lint clippy

  # The script installs what it needs, which takes root.
  rest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      # For a later etcd. Ubuntu's apt knows no mirror of Debian.
      DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR || 'https://deb.debian.org/debian' }}
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      # For Kubernetes.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test setup structure licences deploy slow long serial containers clients kubernetes docs manual
      # Otherwise the cache could not be saved.
      - run: sudo chown -R "$USER" target ~/.cargo

  # Not every dependency states which Rust it needs.
  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: |
          oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$oldest" --profile minimal
          rustup default "$oldest"
      - uses: Swatinem/rust-cache@v2
      - run: cargo check --workspace --locked

  # README's demo and test command. The other tests need Linux, and these runners have no Docker.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: scripts/helpers/try-demo "$(scripts/build)"
      - run: scripts/test quick
