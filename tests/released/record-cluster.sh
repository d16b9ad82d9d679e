#!/usr/bin/env bash
# Runs a cluster with a release's programs and saves what they store: record-cluster.sh PROGRAMS OUTPUT_DIRECTORY
# Needs root and jq. The cluster runs in private namespaces.
set -euo pipefail
here=$(realpath "$(dirname "$0")") programs=$(realpath "$1") out=$(realpath -m "$2")
if [ $$ -ne 1 ]; then
  old=$("$here/../../scripts/get-majors.sh" 15)
  new=$("$here/../../scripts/get-majors.sh" 18)
  exec unshare --mount --net --ipc --uts --pid --fork --kill-child --mount-proc "$0" "$programs" "$out" "$old" "$new"
fi
for dir in /srv /run /dev/shm; do mount -t tmpfs tmpfs "$dir"; done
hostname example
ip link set lo up
cd /srv
mkdir -p "$out/repository" repository states pg/{15,18}
ln -s "$3" pg/15/bin
cp "$here/hook.sh" .
install -o postgres /dev/null calls
export PATH=$programs:$PATH HACTL_ENDPOINTS=127.0.0.1:7400
trap '[ $? -eq 0 ] || tail -n 15 n?.log' EXIT

retry() {
  local deadline=$((SECONDS + 180))
  until "$@" >retry.log 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { cat retry.log && return 1; }
    sleep 1
  done
}
cluster() { hactl status -o json | jq -er ".clusters[0] | $1"; }
wait_for_standbys() { retry cluster "[.members[] | select(.streaming and .synchronous)] | length == $1"; }
sql() { hactl psql --config n1.toml -- -XqAt -v ON_ERROR_STOP=1 -c "$1"; }
backup() { hactl backup "$@" --config n1.toml; }
change_rows() {
  sql "INSERT INTO accounts SELECT i, md5(i::text) FROM generate_series($1, $1 + 499) i;
    UPDATE accounts SET name = name || '+' WHERE id % 7 = 0; DELETE FROM accounts WHERE id % 11 = 0"
}
checksum() { sql "SELECT $1, count(*), md5(string_agg(t::text, ',' ORDER BY id)) FROM accounts t"; }
is_archived() { [ "$(sql "SELECT '$(jq -r '.log_until[1]' "$1/member/main.$1/backup.json")' >= '$2'::pg_lsn")" = t ]; }
wait_for_archive() { retry is_archived "$(cluster .primary)" "$(sql "SELECT pg_logical_emit_message(true, 'a', 'b')")"; }
pack() { tar --sort=name --owner=0 --group=0 --numeric-owner -c "${@:2}" | gzip -9n >"$out/$1"; }
save_state() { hactl snapshot save "states/$1.snapshot" >/dev/null; }
# Saves files of a node, without their padding: save_files NODE NAME...
save_files() {
  for name in "${@:2}"; do sed '/^ *$/d' "$(find "$1" -name "$name" -print -quit)" >"$out/$name"; done
}
# Saves a Raft store with the state that the release reads from it: save_store DIRECTORY ARCHIVE
save_store() {
  cp -r "$1" "$1.copy"
  hactl snapshot save --local "$1.copy" "$1/main.snapshot"
  pack "$2" -C "$1" --exclude='LO[CG]*' --exclude='OPTIONS-*' controllers.toml main.snapshot raft
}
copy_store() {
  mkdir "$1"
  kill -STOP "${daemons[1]}"
  cp -r n1/{controllers.toml,raft} "$1"
  kill -CONT "${daemons[1]}"
}

(umask 077 && echo first-secret-of-nobody-only-for-tests-0001 >secret)
daemons=()
for n in 1 2 3; do
  roles='"agent"' raft=''
  [ "$n" != 1 ] || roles='"controller", "agent"' raft='raft.node_id = 1'
  cat >"n$n.toml" <<END
control_plane = "test"
secret_file = "secret"
zone = "zone$n"
$raft
node = { name = "n$n", roles = [$roles], listen = "127.0.0.$n:7400", data_dir = "n$n" }
controller = [{ id = 1, name = "n1", address = "127.0.0.1:7400" }]
timing = { ttl_ms = 20000, suspect_ms = 15000 }
hooks = { on_role_change = "/srv/hook.sh", before_promotion = "/srv/hook.sh", after_bootstrap = "/srv/hook.sh" }
backup = { every_hours = 0, verify_days = 0, repository = [{ address = "/srv/repository" }] }
[[cluster]]
name = "main"
bootstrap_members = ["n1", "n2", "n3"]
early_failover = true
failover_slots = true
hba = ["host all all 127.0.0.0/8 scram-sha-256"]
parameters = { shared_buffers = "16MB", wal_level = "logical", archive_mode = "on", archive_command = "true" }
initdb.wal_segment_bytes = "1MB"
role = [{ name = "app" }]
[[member]]
cluster = "main"
name = "n$n"
address = "127.0.0.$n:5432"
data_dir = "/srv/n$n/main"
bin_dir = "/srv/pg/{major}/bin"
tags.rack = "r$n"
END
  hanode run --config "n$n.toml" >"n$n.log" 2>&1 &
  daemons[n]=$!
done
set -x
wait_for_standbys 2
retry grep after_bootstrap calls
sort -u calls >"$out/hooks.txt"

# A full and an incremental backup, under different keys and on different timelines.
sql 'CREATE TABLE accounts (id int PRIMARY KEY, name text)'
sql "SELECT pg_create_physical_replication_slot('outside', true), pg_create_logical_replication_slot('changes', 'pgoutput')"
change_rows 1
retry backup now --fast
hactl config set --yes parameters.work_mem=8MB timing.ttl_ms=19000 preferred_zone=zone2
save_state timing
echo 0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef >secret
for n in 1 2 3; do retry jq -e '.former and .agreed' "n$n/secret.json"; done
save_files n1 secret.json
retry jq -e '.slots.changes' n3/member/main.n3/logical-slots.json
save_files n3 logical-slots.json
retry sql "SELECT pg_drop_replication_slot('changes')"
[ "$(cluster .primary)" = n2 ] || retry hactl switchover --yes --to n2
retry hactl node drain n3
save_state drained
hactl node undrain n3
wait_for_standbys 2
retry backup rotate-key --yes
change_rows 501
checksum 'pg_current_wal_lsn()' >"$out/repository/checksums.txt"
change_rows 1001
retry backup now --fast
retry hactl reinit --yes n1
wait_for_standbys 2
primary=$(cluster .primary)
kill -KILL "$(jq .guard_pid "$(find "$primary" -name guard.json)")"
retry cluster ".primary != \"$primary\""
wait_for_standbys 2
retry hactl restart --yes --rolling
retry cluster '.primary != ""'
[ "$(cluster .primary)" = n2 ] || retry hactl switchover --yes --to n2
wait_for_standbys 2
change_rows 1501
checksum "'latest'" >>"$out/repository/checksums.txt"
wait_for_archive
backup key >"$out/repository/key.txt"
mkdir before after
retry cp -a repository before
pack repository/repository.tar.gz -C before repository
save_files n2 {archive,settings,slots}.json quorate.repositories
hactl restore --into /srv/restored --bin-dir /srv/pg/15/bin --config n1.toml
save_files restored quorate.cluster.json

# A major version upgrade, with the state after each of its commands.
ln -s "$4" pg/18/bin
hactl upgrade --to 18 --yes --keep-back n3 --accept-slot-loss --max-pause 10m &
while kill -0 $! 2>/dev/null; do
  save_state upgrade
  mv states/upgrade.snapshot "states/upgrade-$(tail -n +2 states/upgrade.snapshot | jq .index).snapshot"
  sleep 0.5
done
wait $!
change_rows 2001
checksum "'upgraded'" >>"$out/repository/checksums.txt"
wait_for_archive
retry compgen -G 'repository/main/*/upgrade/*/package-*'
retry cp -a repository after
# Without a base backup of the new version, a restore needs the upgrade package.
(cd after && find repository -type f ! -path '*/backup/*' ! -path '*/pack/*' ! -exec cmp -s {} ../before/{} \; -print) >added
pack repository/upgrade.tar.gz -C after -T /srv/added
save_files "$(cluster .primary)" {backup,guard,member,repositories,run,upgrades}.json
sed -i 's/"boot_id": "[^"]*"/"boot_id": "00000000-0000-4000-8000-000000000000"/' "$out/guard.json"
sed '/^ *$/d' n3/member/main.n3/member.json >"$out/member-kept-back.json"
retry hactl upgrade --back --yes
save_state reverted
wait_for_standbys 2

retry hactl switchover --yes --at +2h
hactl pause --yes --for 1h
HACTL_ENDPOINTS=unix:/srv/n1/run/api.sock
hactl node add n4 --address 127.0.0.4:7400 --roles controller,agent --zone zone1 --like n2 --secret-file secret --out join.toml
install -m 0644 join.toml "$out"
hactl access add viewer --role viewer >/dev/null
copy_store log
copy_store snapshot
save_store log controller.tar.gz
pack states.tar.gz -C states .

# A recovery writes a Raft snapshot, which is compressed from 64 clusters on.
echo 'bootstrap_members = ["a"]' >cluster.toml
for n in $(seq 63); do hactl cluster create "c$n" --file cluster.toml >/dev/null; done
copy_store compressed
for store in snapshot compressed; do
  hactl recover --yes --data-dir "$store"
  save_store "$store" "controller-$store.tar.gz"
done
