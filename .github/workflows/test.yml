# All checks, for forks on GitHub.
name: test
on: [push, pull_request]
jobs:
  # The script installs what it needs, which takes root.
  test:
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
      - run: sudo env "PATH=$PATH" "HOME=$HOME" "DEBIAN_MIRROR=$DEBIAN_MIRROR" .ci/run

  # Not every dependency states which Rust it needs.
  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: |
          oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$oldest" --profile minimal
          cargo "+$oldest" check --workspace --locked

  # Most tests need Linux. These are the tests of what touches the disk, and README's first steps.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: cargo build --release --locked
      - run: scripts/try-demo target/release/quorate
      - run: cargo test --locked --lib -p kv-wal -p kv-store -p kv-backup
