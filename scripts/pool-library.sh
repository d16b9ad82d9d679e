#!/usr/bin/env bash
# Builds the pool's optional server library (docs/reference/pooling.md):
#   pool-library.sh install [BIN_DIR]      for one server, into its plugins directory; the default is that of the tests
#   pool-library.sh build DIR [MAJOR]      into DIR/MAJOR/, by default for every supported version
# Uses the installed server headers, or downloads them from conda-forge or with apt. Exits with 3 and a hint if they are
# not available, or if the plugins directory is not writable.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

file=quorate_pool_2.so
majors=(13 14 15 16 17 18)
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

unavailable() {
  warn "warning: the pool's server library is left out: $1"
  warn "hint: $2"
  exit 3
}

# Prints the first directory that has the server headers of a version: first_headers MAJOR DIR...
first_headers() {
  local dir
  for dir in "${@:2}"; do
    if [ -e "$dir/postgres.h" ] && grep -q "define PG_MAJORVERSION \"$1\"" "$dir/pg_config.h"; then
      print_line "$dir"
      return
    fi
  done
  return 1
}

# Prints the directory of the server headers: find_headers MAJOR [BIN_DIR]
find_headers() {
  local cache own
  cache=$(servers_cache)
  own=$("${2:-/nonexistent}/pg_config" --includedir-server 2>/dev/null) || own=/nonexistent
  local dirs=("$own" {,"$cache/server-dev-$1"}"/usr/include/postgresql/$1/server" "/usr/pgsql-$1/include/server"
    "$cache"/{postgresql/,headers-}"$1"/include{,/postgresql}/server)
  first_headers "$1" "${dirs[@]}" && return
  mkdir -p "$cache"
  # Installing this package would also upgrade and restart the server.
  if (cd "$work" && apt-get download -q "postgresql-server-dev-$1") >/dev/null 2>&1; then
    dpkg-deb -x "$work/postgresql-server-dev-$1"_*.deb "$cache/server-dev-$1"
  elif has micromamba; then
    "$root/scripts/get-conda.sh" "headers-$1" "postgresql=$1" >/dev/null
  fi
  first_headers "$1" "${dirs[@]}"
}

# Compiles the library into the work directory: compile MAJOR [BIN_DIR]
compile() {
  local headers
  [[ " ${majors[*]} " == *" $1 "* ]] || unavailable "it does not support PostgreSQL $1" "the pool works without it"
  headers=$(find_headers "$@") ||
    unavailable "the headers of PostgreSQL $1 are missing" "install postgresql-server-dev-$1 or postgresql$1-devel"
  # Headers from an old glibc's host include this file, which is now part of locale.h.
  : >"$work/xlocale.h"
  # shellcheck disable=SC2086 # CC may have arguments
  (cd "$root/src/proxy/library" && ${CC:-cc} -std=gnu11 -D_GNU_SOURCE -O2 -Wall -Werror=implicit-function-declaration \
    -fno-strict-aliasing -fwrapv -fstack-protector-strong -fPIC -shared -s -Wl,-z,relro,-z,now \
    -isystem "$headers" -idirafter "$work" -o "$work/$file" ./*.c)
}

# Replaces the library by a rename, because backends may have mapped it: copy_to DIR
copy_to() {
  ! cmp -s "$work/$file" "$1/$file" || return 0
  install -D -m 0644 "$work/$file" "$1/$file.new" && mv "$1/$file.new" "$1/$file" &&
    print_line "wrote the pool's server library to $(realpath "$1")/$file"
}

case ${1:-}:$# in
  install:[12])
    bin=${2:-$(postgres_dir)}
    major=$(postgres_major "$bin") || unavailable "no PostgreSQL server was found" "set PGBIN"
    for libdir in "$(realpath "$bin")"/../lib{,64}{,/postgresql,/pgsql} ''; do
      [ ! -e "$libdir/libpqwalreceiver.so" ] || break
    done
    [ -n "$libdir" ] || unavailable "the libraries of $bin were not found" "run: scripts/pool-library.sh build DIR $major"
    compile "$major" "$bin"
    copy_to "$libdir/plugins" 2>/dev/null ||
      unavailable "$(realpath "$libdir") is not writable" "run as root: scripts/pool-library.sh install $bin"
    ;;
  build:[23])
    output=$2
    shift 2
    if [ $# -eq 0 ]; then
      # One version without headers must not keep the others from being built.
      status=0
      for major in "${majors[@]}"; do
        "$0" build "$output" "$major" || status=$?
        [[ $status == [03] ]] || break
      done
      exit "$status"
    fi
    rm -f "$output/$1/$file"
    compile "$1"
    copy_to "$output/$1"
    ;;
  *) die "usage: scripts/pool-library.sh install [BIN_DIR] | build DIR [MAJOR]" ;;
esac
