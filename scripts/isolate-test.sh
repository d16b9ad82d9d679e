#!/bin/sh
# Runs a test with private shared memory and a private tmpfs for its servers, if permitted.
#
# Shared memory: PostgreSQL removes a killed server's segments only when it restarts in the same data
# directory. Tests delete that directory, and Linux allows only 4,096 segments.
#
# tmpfs: on a shared disk, one test's fsync stalls the Raft log of another. Tests of full or frozen disks
# mount file systems of their own. With QUORATE_TEST_KEEP, the directories stay in /tmp.
set -eu

if ! unshare --ipc --mount sh -c 'mount -t tmpfs tmpfs /dev/shm' 2>/dev/null; then
	exec "$@"
fi

# shellcheck disable=SC2016 # The inner shell expands the variables.
exec unshare --ipc --mount sh -euc '
	mount -t tmpfs -o mode=1777 tmpfs /dev/shm
	if [ -z "${QUORATE_TEST_KEEP:-}" ]; then
		export QUORATE_TEST_DIR=/tmp/quo
		mkdir -p "$QUORATE_TEST_DIR"
		mount -t tmpfs -o mode=1777 tmpfs "$QUORATE_TEST_DIR"
	fi
	exec "$@"' sh "$@"
