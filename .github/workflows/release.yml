# Packages each tagged version on both architectures. Publishes the files with the tag, and the image and the Helm chart as
# packages of this repository. GitHub may create those as private: make them public after the first release.
# A run that is started by hand publishes nothing: it keeps the files as its artifacts.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  package:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
        with:
          # For profile-guided optimization, like protoc.
          components: llvm-tools
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends libprotobuf-dev protobuf-compiler
      # Without a cache, so that a release is built from its sources alone.
      - run: scripts/release --portable
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/release-*/*
          if-no-files-found: error

  publish:
    needs: package
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      REGISTRY: ghcr.io
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: target
          merge-multiple: true
      - name: Push the image and the chart
        run: |
          docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          scripts/publish "$REGISTRY/$GITHUB_REPOSITORY" "target/release-${GITHUB_REF_NAME#v}"
      - name: Create the release
        run: |
          version=${GITHUB_REF_NAME#v} image=$REGISTRY/${GITHUB_REPOSITORY,,}
          {
            sed -n "/^## $version (/,/^## /{/^## /!p}" CHANGELOG.md
            printf "Or from the registry:\n\n"
            echo "    docker pull $image:$version"
            echo "    helm install quorate oci://$image/charts/quorate --version $version"
          } | gh release create "$GITHUB_REF_NAME" --notes-file - "target/release-$version"/*
