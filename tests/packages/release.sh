#!/usr/bin/env bash
# Tries the files that scripts/release has written for this checkout. Programs of another architecture run
# under QEMU. Needs root, and micromamba for the tools.
#
#   tests/packages/release.sh FOLDER [PART...]
#
#   files      the checksums; each archive, package and image is unpacked, and a node runs from it
#   cluster    the Compose file with the image, under chat; one of three nodes has the other architecture
#   samples    the program of each archive opens the data and backups of earlier releases
#   package    the package of this machine's architecture is installed, upgraded and purged on a new Debian
set -euo pipefail

script=$(realpath "$0")
usage() { sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "$script" >&2; exit 2; }
[ -f "${1:-}/SHA256SUMS" ] || usage
JABIRU_RELEASE=$(realpath "$1")
shift
[ $# != 0 ] || set -- files cluster samples package
for part; do [[ $part =~ ^(files|cluster|samples|package)$ ]] || usage; done

cd "$(dirname "$script")/../.."
. scripts/lib/install
. scripts/lib/architectures
. scripts/lib/postgres
. tests/packages/isolated.sh

version=$(sed -n 's/^version = "\(.*\)"/\1/p;T;q' Cargo.toml)
work=$PWD/target/release-check
rm -rf "$work"
mkdir -p "$work"
trap 'rm -rf "$work"' EXIT

program() { echo "$work/jabiru-$version-linux-$1/bin/jabiru"; }

architectures=()
native=
for architecture in "${ARCHITECTURES[@]}"; do
    archive=$JABIRU_RELEASE/jabiru-$version-linux-$architecture.tar.gz
    if [ ! -e "$archive" ]; then
        echo "--- the folder has no files for $architecture"
        continue
    fi
    architectures+=("$architecture")
    if is_native "$architecture"; then native=$architecture; fi
    need_architecture "$architecture"
    tar --extract --file "$archive" --directory "$work"
done
[ -n "$native" ] || { echo "$JABIRU_RELEASE has no archive of version $version for this machine" >&2; exit 1; }
JABIRU_PROGRAM=$(program "$native")
export JABIRU_PROGRAM JABIRU_RELEASE JABIRU_RELEASE_ARCHITECTURES=${architectures[*]}

need_images() {
    need_package skopeo skopeo
    need_package umoci umoci
    need_package haproxy haproxy
    need_nodes
    need_locked docker-compose=5.5.1
}

check_files() {
    need_package podman podman
    need_images
    need_helm
    run_isolated test_release.Files
}

check_cluster() {
    need_images
    run_isolated test_release.Cluster
}

check_samples() {
    local architecture starter=$work/jabiru
    need_rust
    need_compiler
    need_postgres
    need_all
    for architecture in "${architectures[@]}"; do
        echo "--- the samples, on $architecture"
        # `exec`, because the tests send signals to the process that they have started
        printf '#!/usr/bin/env bash\nexec %s %q "$@"\n' "$(emulator "$architecture")" "$(program "$architecture")" > "$starter"
        chmod +x "$starter"
        # that test brings a regular job forward by JABIRU_FAULT, which only a debug build reads
        JABIRU_PROGRAM=$starter cargo test --locked --test cluster released_data:: -- --test-threads 1 \
            --skip waiting_messages_of_all_releases_move_into_mailboxes
    done
}

check_package() {
    JABIRU_PACKAGE=$JABIRU_RELEASE/jabiru_$version-1_$native.deb scripts/fresh package
}

# a subshell for each, because run_isolated has its own trap
for part; do ("check_$part"); done
echo "--- $JABIRU_RELEASE has passed, for ${architectures[*]}: $*"
