#!/usr/bin/env bash
# Runs the shell blocks of docs/reference/migrate-logical.md while a client writes to the source.
# Arguments: PostgreSQL's binaries, a scratch directory, and the target's host, port and superuser password.
set -euo pipefail
# shellcheck disable=SC2016 # the backticks are Markdown
recipe=$(sed -n '/^ *```sh/,/^ *```$/{/```/d;s/^   //;p}' docs/reference/migrate-logical.md | grep -v '^[A-Z]*=.host=')
PATH=$1:$PATH
SOURCE="host=$3 port=5433 dbname=shop user=admin"
TARGET="host=$3 port=$4 dbname=shop user=postgres password=$5"
install -d -o postgres "$2/source"
cd "$2/source"
runuser -u postgres -- initdb -N -A trust -E UTF8 -U admin data >/dev/null
echo 'host all all 127.0.0.0/8 trust' >data/pg_hba.conf
runuser -u postgres -- pg_ctl start -s -D data -l log -o "-h $3 -p 5433 -k . --wal_level=logical"
trap 'runuser -u postgres -- pg_ctl stop -s -D data -m immediate' EXIT
psql "$SOURCE dbname=postgres" -qc 'CREATE ROLE app LOGIN' -c 'CREATE DATABASE shop OWNER app'
psql "$SOURCE user=app" -qc 'CREATE TABLE "Orders" (id serial PRIMARY KEY); CREATE TABLE visits AS SELECT 0 AS n'
while psql "$SOURCE user=app" -qc 'INSERT INTO "Orders" DEFAULT VALUES; UPDATE visits SET n = n + 1' 2>writer.log; do
  sleep 0.05
done &
eval "$recipe"
wait
grep -E 'not permitted to log in|terminating connection' writer.log

state() { psql "$1" -Atc 'SELECT count(*), sum(id), (TABLE visits) FROM "Orders"'; }
[ "$(state "$SOURCE")" = "$(state "$TARGET")" ]
# The sequence continues, and the row reaches the source.
psql "$TARGET user=app password=secret" -qc 'INSERT INTO "Orders" DEFAULT VALUES'
until [ "$(state "$SOURCE")" = "$(state "$TARGET")" ]; do sleep 0.2; done
state "$TARGET"
