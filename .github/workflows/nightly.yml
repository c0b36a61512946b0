# What can fail although the code has not changed: new seeds, new lints, new security advisories, and runs that are too long for each push.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
env:
  # Each run has another number, and so other seeds. Running it again repeats them.
  RUN: ${{ github.run_number }}
jobs:
  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: cargo run --release --locked -p quorate-sim -- simulate --from $((RUN * 10000)) --seeds 1000 --seconds 60 --jobs 4
      - run: cargo run --release --locked -p quorate-sim -- simulate --sites --from $((RUN * 10000)) --seeds 2000 --jobs 4
      - run: cargo run --release --locked -p quorate-sim -- simulate --outage --from $((RUN * 10000)) --seeds 1000 --jobs 4

  properties:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: PROPTEST_RNG_SEED=$RUN scripts/test quick

  etcd:
    runs-on: ubuntu-24.04
    # Debian, whose archive has the etcd to compare with.
    container: rust:1-trixie
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: etcd=$(scripts/oracle 3.5) && echo "ETCD=$etcd/etcd" >>"$GITHUB_ENV"
      - run: QUORATE_SEED=$RUN QUORATE_SEQUENCES=5000 cargo test --profile ci --locked -p kv-node-tests --test it the_same_answers

  kubernetes:
    runs-on: ubuntu-24.04
    # Debian, whose archive has the etcd to compare with.
    container: rust:1-trixie
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
      - run: scripts/kubernetes >>"$GITHUB_STEP_SUMMARY"
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: kubernetes-logs
          path: target/kubernetes-logs

  disk-sweeps:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        nodes: [1, 3]
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: QUORATE_SWEEP_SEED=$RUN cargo test --profile ci --locked --test system disk::long -- --ignored --nocapture
        env:
          QUORATE_SWEEP_GROUPS: ^${{ matrix.nodes }}/
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: disk-sweep-logs-${{ matrix.nodes }}
          path: target/tmp/sweep-*.log

  power-cuts:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: cargo build --release --locked
      - run: sudo QUORATE_BINARY=target/release/quorate scripts/chaos/power-cut --rounds 1000 --seed "$RUN" --out power-cuts
      - if: failure()
        run: sudo tar czf power-cuts.tar.gz power-cuts
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: power-cuts
          path: power-cuts.tar.gz

  # Shows what to change before the job lint of test.yml gets a later Rust.
  newest-lints:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup update stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo clippy --locked --workspace --all-targets -- -D warnings
      - run: cargo clippy --locked -p quorate --no-default-features -- -D warnings

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo deny --locked check advisories
