# shellcheck shell=bash
# Sourced by kubernetes.sh, compose.sh and release.sh, after scripts/lib/install.

need_nodes() {
    [ -x "${JABIRU_PROGRAM:-}" ] || { echo "JABIRU_PROGRAM must name the program jabiru" >&2; exit 2; }
    need_package ip iproute2
    need_package dnsmasq dnsmasq-base
    need_venv
    need_all
    .venv/bin/python -c 'import slixmpp' 2> /dev/null || need_python slixmpp==1.17.0
}

# run_isolated TEST...: runs Python tests of this folder in namespaces of their own. All ports are free
# there, no other host can be reached, and all processes and mounts end with the tests.
run_isolated() {
    folder=$(mktemp -d)
    trap 'rm -rf --one-file-system "$folder"' EXIT
    # PostgreSQL's user must reach its data
    chmod 755 "$folder"
    JABIRU_PROGRAM=$(realpath "$JABIRU_PROGRAM") TMPDIR=$folder PYTHONPATH=tests/packages \
        timeout --foreground --signal KILL 30m unshare --net --mount --pid --mount-proc --kill-child \
        bash -c 'ip link set lo up && "$@"; exit' - .venv/bin/python -B -m unittest --verbose "$@"
}
