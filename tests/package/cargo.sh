#!/usr/bin/env bash
# Installs the committed sources with `cargo install --git` from a local clone, and runs a node.
# To save time, the build is not optimized and uses the RocksDB of `make native`.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../../scripts/lib.sh"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
git clone --quiet "$root" clone
ROCKSDB_LIB_DIR=$(native_dir) ROCKSDB_STATIC=1 cargo install --quiet --locked --debug --root . --git "file://$work/clone" quorate
rm -rf clone

unshare --mount --net --ipc --pid --fork --kill-child --mount-proc bash -euo pipefail <<'END'
for dir in /run /var/lib /var/log /dev/shm; do mount -t tmpfs tmpfs "$dir"; done
ip link set lo up
bin/hactl init --closed --node n1=127.0.0.1 >/dev/null
config=$PWD/quorate-nodes/n1/hanode.toml
sed -i 's|/etc/quorate/||' "$config"
bin/hanode run --config "$config" >hanode.log 2>&1 &
until psql -XAtq -h /run/postgresql -U postgres -c 'CREATE TABLE written ()' 2>/dev/null; do
  [ "$SECONDS" -lt 120 ] || { cat hanode.log && exit 1; }
  sleep 1
done
bin/hactl status
END
