#!/usr/bin/env bash
# Installs the binaries, the systemd units and an example configuration:
#   packaging/install.sh BINARY_DIRECTORY [--unconfigured]
# DESTDIR sets a staging root for packaging. Never overwrites hanode.toml, and starts nothing.
# With --unconfigured, the example is not copied to hanode.toml.
# The pool's libraries in BINARY_DIRECTORY/pool are linked into the installed PostgreSQL versions. A package sets
# PG_LIBDIR, with MAJOR in place of the version, to link all of them.
# QUORATE_EMULATOR runs binaries of another architecture.
set -euo pipefail

[[ $# -eq 1 || ($# -eq 2 && $2 == --unconfigured) ]] || {
  echo "usage: packaging/install.sh BINARY_DIRECTORY [--unconfigured]" >&2
  exit 2
}
programs=$1
here=$(cd "$(dirname "$0")" && pwd)
dest=${DESTDIR:-}

install -D -m 0755 "$programs/hanode" "$dest/usr/bin/hanode"
# hanode and hactl are one binary.
ln -sfn hanode "$dest/usr/bin/hactl"
for library in "$programs"/pool/*/*.so; do
  [ -e "$library" ] || continue
  major=$(basename "${library%/*}")
  installed=/usr/lib/quorate/pool/$major/${library##*/}
  install -D -m 0644 "$library" "$dest$installed"
  for libdir in ${PG_LIBDIR:-/usr/lib/postgresql/MAJOR/lib /usr/pgsql-MAJOR/lib}; do
    libdir=$dest${libdir/MAJOR/$major}
    [ -n "${PG_LIBDIR:-}" ] || [ -d "$libdir" ] || continue
    install -d -m 0755 "$libdir/plugins"
    ln -sfnr "$dest$installed" "$libdir/plugins/${library##*/}"
  done
done
manual=$(mktemp -d)
trap 'rm -rf "$manual"' EXIT
for program in hactl hanode; do ${QUORATE_EMULATOR:+"$QUORATE_EMULATOR"} "$programs/$program" manual "$manual"; done
for page in "$manual"/man?/*; do
  section=${page##*.}
  install -d -m 0755 "$dest/usr/share/man/man$section"
  gzip -9n <"$page" >"$dest/usr/share/man/man$section/${page##*/}.gz"
done
for program in hactl hanode; do
  install -D -m 0644 "$manual/bash/$program.bash" "$dest/usr/share/bash-completion/completions/$program"
  install -D -m 0644 "$manual/zsh/_$program" "$dest/usr/share/zsh/vendor-completions/_$program"
  install -D -m 0644 "$manual/fish/$program.fish" "$dest/usr/share/fish/vendor_completions.d/$program.fish"
done
for unit in quorate.service quorate-members.service; do
  install -D -m 0644 "$here/$unit" "$dest/usr/lib/systemd/system/$unit"
done
for file in prometheus/quorate.rules.yml grafana/quorate.json; do
  install -D -m 0644 "$here/$file" "$dest/usr/share/quorate/$file"
done
install -m 0644 "$here/container/seccomp.json" "$dest/usr/share/quorate/seccomp.json"
install -m 0644 "$here/container/hanode.toml" "$dest/usr/share/quorate/container.toml"
install -D -m 0644 "$here/etc/needrestart.conf" "$dest/etc/needrestart/conf.d/quorate.conf"
[ -d "$dest/etc/quorate" ] || install -d -m 0755 "$dest/etc/quorate"
# Use three-node.toml as the example, because the tests validate it.
install -m 0644 "$here/../cluster-configs/three-node.toml" "$dest/etc/quorate/hanode.toml.example"
if [ $# -eq 1 ] && [ ! -e "$dest/etc/quorate/hanode.toml" ]; then
  install -m 0644 "$here/../cluster-configs/three-node.toml" "$dest/etc/quorate/hanode.toml"
fi
cat <<'TEXT'
Installed. Next, on every node:
  1. Copy the node's hanode.toml and the shared secret to /etc/quorate. `hactl init` generates them
     for all nodes; /etc/quorate/hanode.toml.example is a commented example.
  2. Run: hanode check --config /etc/quorate/hanode.toml
  3. Run: systemctl daemon-reload && systemctl enable --now quorate quorate-members
TEXT
