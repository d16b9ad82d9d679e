#!/usr/bin/env bash
# Migrates a real Patroni cluster in Debian's layout as docs/migrate.md says, rolls back, and migrates again.
# Arguments: hanode, hactl, PostgreSQL's binaries. Run it as root in the checkout.
set -euo pipefail
if [ $# = 3 ]; then
  # The namespaces end every process and discard every file.
  exec timeout -s KILL 800 unshare --net --ipc --pid --kill-child --mount-proc bash "$0" "$@" "$(scripts/get-ha-systems.sh)"
fi
hanode=$1 hactl=$2 bin=$3 PATH=$3:$4/usr/bin:$4/patroni/bin:$PATH
ip link set lo up
mount -t tmpfs -o mode=755 tmpfs /run
dir=/run/test
install -d -o postgres $dir/pg
cd $dir
trap '[ $? = 0 ] || tail -n 25 ./*.log' EXIT
export PGPASSWORD=super HACTL_ENDPOINTS=127.0.0.1:7400,127.0.0.2:7400,127.0.0.3:7400
as_postgres=(setpriv --reuid=postgres --regid=postgres --init-groups env -u PGPASSWORD "HOME=$dir/pg")
patronis=()

sql() { psql -XAtq -h "127.0.0.$1" -U postgres -c "$2"; }
has() { [ "$(sql "$1" "$2" 2>/dev/null)" = "$3" ]; }
responds() { curl -fs --noproxy '*' -o /dev/null "http://127.0.0.$1:8008/$2"; }
await() {
  local deadline=$((SECONDS + 180))
  until "$@"; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2 && exit 1; }
    sleep 1
  done
}
start_patroni() {
  "${as_postgres[@]}" patroni "pg$1.yml" >>"patroni$1.log" 2>&1 &
  patronis[$1]=$!
}
start_quorate() {
  for node in pg1 pg2 w; do "$hanode" run --config "$dir/nodes/$node/hanode.toml" >>"$node.log" 2>&1 & done
}
settings() { sql 1 "SELECT lower(name), setting FROM pg_settings WHERE source IN ('configuration file', 'command line')" | sort; }
rules() { sql 1 'SELECT type, database, user_name, address, netmask, auth_method, options FROM pg_hba_file_rules'; }

# Adopts the running cluster, and compares it with what it was.
migrate() {
  settings >settings.before
  rules >rules.before
  "$hactl" cluster adopt --dry-run | tee preview || true
  grep -q 'ready once the servers are stopped' preview
  [ "$(grep -c 'could not ask' preview)" = 0 ]
  patronictl -c pg1.yml pause --wait
  kill "${patronis[@]}"
  wait "${patronis[@]}"
  for i in 1 2; do
    "${as_postgres[@]}" touch "pg/data$i/not-cloned$i"
    "${as_postgres[@]}" pg_ctl stop -s -m fast -D "pg/data$i"
  done
  "$hactl" cluster adopt --yes >adopted
  diff <(grep -E '^  (parameter|hba)' preview) <(grep -E '^  (parameter|hba)' adopted)
  for name in $(settings | comm -23 settings.before - | cut -d'|' -f1); do
    grep -q "not imported: ${name}[: ]" preview || { echo "$name changed silently" >&2 && exit 1; }
  done
  rules | tail -n "$(wc -l <rules.before)" | diff rules.before -
  sql 1 "INSERT INTO goods VALUES ($1)"
  await has 2 'SELECT count(*) FROM goods' "$1"
  [ -e pg/data2/not-cloned2 ]
}

etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
  --listen-peer-urls http://127.0.0.1:2380 >etcd.out 2>&1 &
for i in 1 2; do
  install -d -o postgres "pg/etc$i"
  "${as_postgres[@]}" touch "pg/etc$i/postgresql.conf"
  cat >"pg$i.yml" <<END
scope: shop
name: pg$i
restapi: {listen: "127.0.0.$i:8008", connect_address: "127.0.0.$i:8008"}
etcd3: {host: "127.0.0.1:2379"}
watchdog: {mode: "off"}
tags: {rack: r$i}
bootstrap:
  initdb: [data-checksums, no-sync, {encoding: UTF8}]
  dcs:
    loop_wait: 2
    synchronous_mode: on
    primary_start_timeout: 100
    slots: {cdc: {type: logical, database: postgres, plugin: pgoutput}}
    postgresql:
      use_pg_rewind: true
      parameters: {wal_level: logical, work_mem: 17MB, shared_buffers: 16MB, archive_mode: "on", archive_command: /bin/true,
        synchronous_commit: remote_apply, logging_collector: "on", log_destination: csvlog, shared_preload_libraries: pg_stat_statements}
      pg_hba: [local all all peer, host all leaver all reject, host replication replicator 127.0.0.0/8 md5, host all all 127.0.0.0/8 md5]
postgresql:
  listen: 127.0.0.$i:5432
  connect_address: 127.0.0.$i:5432
  data_dir: $dir/pg/data$i
  config_dir: $dir/pg/etc$i
  bin_dir: $bin
  pgpass: $dir/pg/pgpass$i
  parameters: {unix_socket_directories: $dir/pg/etc$i}
  authentication:
    superuser: {username: postgres, password: super}
    replication: {username: replicator, password: replica}
END
  start_patroni "$i"
  await responds 1 primary
done
await responds 2 sync
await has 2 "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc'" 1
sql 1 'CREATE TABLE goods AS SELECT 1 AS id'

"$hactl" init --from-patroni http://127.0.0.2:8008 --patroni-config pg1.yml --patroni-config pg2.yml \
  --witness w=127.0.0.3 --open --out nodes | tee report
grep -q 'Not translated: primary_start_timeout' report
# The nodes share one host here.
i=0
for node in pg1 pg2 w; do
  sed -i "s|/etc/quorate/||; s|/var/lib/quorate|$dir/$node|; s|/run/quorate|/run/$node|; /^log_link_dirs/d
    s|0\.0\.0\.0|127.0.0.$((++i))|" "nodes/$node/hanode.toml"
  # A stall of the machine must not cause a failover.
  sed -i '/^node_id/a election_min_ms = 1000\nelection_max_ms = 2000\n[timing]\nttl_ms = 15000\nsuspect_ms = 12000' "nodes/$node/hanode.toml"
done
start_quorate
migrate 2

echo '-- roll back'
"$hactl" cluster remove shop --force --yes
for i in 1 2; do await test ! -e "pg/data$i/postmaster.pid"; done
for node in pg1 pg2 w; do "$hanode" stop --config "$dir/nodes/$node/hanode.toml"; done
for i in 1 2; do sh "pg$i/member/shop.pg$i/adopted/undo.sh"; done
"${as_postgres[@]}" pg_ctl restart -s -D $dir/pg/data1 -l pg/restart.log
start_patroni 1
await responds 1 primary
start_patroni 2
patronictl -c pg1.yml resume
# Patroni can miss a change while it starts its server.
await responds 2 sync
patronictl -c pg1.yml edit-config --force -q -p work_mem=19MB
for i in 1 2; do await has "$i" 'SHOW work_mem' 19MB; done
await responds 2 sync
sql 1 'INSERT INTO goods VALUES (3)'

echo '-- second attempt'
start_quorate
"$hactl" cluster create shop --file nodes/pg1/hanode.toml
migrate 4
