# What can fail although the code has not changed: new seeds, new lints, new security advisories, and runs that are too long for each push.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
jobs:
  # The script installs the Debian packages that are missing, which takes root.
  tests:
    runs-on: ubuntu-24.04
    # The builds take up to two hours beside the budget.
    timeout-minutes: 340
    env:
      # For a later etcd. Ubuntu's apt knows no mirror of Debian.
      DEBIAN_MIRROR: ${{ vars.DEBIAN_MIRROR || 'https://deb.debian.org/debian' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrades begin with a build of the latest release.
          fetch-depth: 0
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      - run: rustup target add aarch64-unknown-linux-gnu
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      # Lets a run begin with what the last one has left out.
      - uses: actions/cache/restore@v4
        with:
          path: target/nightly-rotation.json
          key: nightly-rotation-
          restore-keys: nightly-rotation-
      # The builds and the images need more than the 14 GB that a runner guarantees.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Each run has another number, and so other seeds. Running it again repeats them.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test nightly --budget 3h --seed "$GITHUB_RUN_NUMBER"
      # Otherwise neither the cache nor the logs could be saved.
      - if: always()
        run: sudo chown -R "$USER" target ~/.cargo
      - if: always() && hashFiles('target/nightly-rotation.json') != ''
        uses: actions/cache/save@v4
        with:
          path: target/nightly-rotation.json
          key: nightly-rotation-${{ github.run_id }}-${{ github.run_attempt }}
      - if: always() && hashFiles('target/nightly/summary.md') != ''
        run: cat target/nightly/summary.md >>"$GITHUB_STEP_SUMMARY"
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: nightly
          path: |
            target/nightly
            target/kubernetes-logs
            target/tmp/sweep-*.log
            tests/fuzzing/fuzz/artifacts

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
