# shellcheck shell=bash
# Functions that find or build the programs of a cluster, to be sourced in the root of the
# repository. The scripts in Python call them through launcher/binaries.py.

# usage: prints the comment at the head of the script.
usage() { sed -n '2,/^set /{/^#/s/^# \{0,1\}//p;}' "$0"; }

# binary_of_this_tree [PROFILE]: prints the path of the binary, which is QUORATE_BINARY or a new
# build. The default profile is dist, as in releases.
binary_of_this_tree() {
  local profile=${1:-dist}
  if [ -n "${QUORATE_BINARY:-}" ]; then
    realpath "$QUORATE_BINARY"
  else
    echo "building …" >&2
    cargo build --profile "$profile" --quiet --locked --bin quorate && echo "$PWD/target/$profile/quorate"
  fi
}

# revision_of RELEASE-OR-REVISION: prints the name that git knows. scripts/release tags releases;
# the first seven have no tags.
revision_of() {
  case $1 in
    0.1.0) echo b429a3b2f0895cbcfab6c7714a7eff50002e25b2 ;;
    0.1.1) echo 6e312c1ad382568ae45dea15d2c32918cf5c3c40 ;;
    0.1.2) echo f8c20bac5a6c100b06882b8add62ddb6274509b1 ;;
    0.1.3) echo 199d55cf1f34e86e9b317e813d79bbb35b9c86b9 ;;
    0.1.4) echo 18f3d5fbb936e4f1fc179112e115a294dc4c7237 ;;
    0.1.5) echo 883ae5ffc90efb834edad69e2436a25060435498 ;;
    0.1.6) echo 8044a8f365cf3eb754e00dfd4a435f6de446b486 ;;
    *) if [[ $1 == *.*.* ]] && git show-ref --quiet --verify "refs/tags/v$1"; then echo "refs/tags/v$1"; else echo "$1"; fi ;;
  esac
}

# binary_of RELEASE-OR-REVISION [PROFILE]: prints the path of its binary, which is only built once.
# Source and build are kept in target/revisions.
binary_of() {
  local commit home=$PWD/target/revisions profile=${2:-dist} binary
  commit=$(git rev-parse --quiet --verify --short=12 "$(revision_of "$1")^{commit}") ||
    { echo "there is no release or revision $1" >&2; return 2; }

  binary=$home/quorate-$commit-$profile
  if [ ! -x "$binary" ]; then
    if [ -d "$home/source" ]; then
      git -C "$home/source" checkout --quiet --detach "$commit"
    else
      git worktree prune && git worktree add --quiet --detach "$home/source" "$commit"
    fi || return

    # Earlier revisions used the profile release for this.
    grep -qF "[profile.$profile]" "$home/source/Cargo.toml" || profile=release
    echo "building $1 …" >&2
    (cd "$home/source" && RUSTC_WORKSPACE_WRAPPER='' CARGO_TARGET_DIR=$home/build cargo build --profile "$profile" --quiet --locked --bin quorate) &&
      cp "$home/build/$profile/quorate" "$binary" || return
  fi
  echo "$binary"
}
