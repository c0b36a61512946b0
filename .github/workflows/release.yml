# Packages each tagged version on both architectures, and publishes the files with the tag.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  package:
    strategy:
      matrix:
        # Not the newest: the program needs a C library as new as here.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - run: scripts/release
      - run: scripts/try-demo target/dist/quorate
      - run: |
          # The notes are the version's section of the changelog. The other job may create the release first.
          gh release view "$GITHUB_REF_NAME" ||
            sed -n "/^## ${GITHUB_REF_NAME#v} (/,/^## /{/^## /!p}" CHANGELOG.md |
            gh release create "$GITHUB_REF_NAME" --notes-file - || true
          gh release upload "$GITHUB_REF_NAME" target/release-*/*
        env:
          GH_TOKEN: ${{ github.token }}
