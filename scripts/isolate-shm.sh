#!/bin/sh
# Runs a test with private shared memory, if permitted. PostgreSQL removes a killed server's segments only when it
# restarts in the same data directory. Tests delete that directory, and Linux allows only 4,096 segments.
set -eu

# shellcheck disable=SC2016 # The inner shell expands it.
mount_and_exec='mount -t tmpfs -o mode=1777 tmpfs /dev/shm && exec "$@"'
if unshare --ipc --mount sh -c 'mount -t tmpfs tmpfs /dev/shm' 2>/dev/null; then
	exec unshare --ipc --mount sh -c "$mount_and_exec" sh "$@"
fi
exec "$@"
