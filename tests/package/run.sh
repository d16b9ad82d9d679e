#!/usr/bin/env bash
# Installs and runs what `make dist` has built: run.sh DIST_DIRECTORY [TEST...]
# Each test except "cargo" runs in a sandbox that has no route to the outside and cannot see the checkout.
# With QUORATE_TEST_KEEP=1, a failed test waits, so that you can enter its sandbox. Needs root.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../../scripts/lib.sh"
here=$root/tests/package

[ "$(id -u)" -eq 0 ] || die "the package tests need root"
dist=$(realpath "$1")
shift
[ $# -gt 0 ] || set -- tarball rpm ansible image helm helm-recovery helm-rendered cargo

BASE=$("$here/base-system.sh")
export BASE
work='' cgroup=''
clean_up() {
  if [ -d "$cgroup" ]; then
    echo 1 >"$cgroup/cgroup.kill"
    for _ in $(seq 100); do grep -q 'populated 0' "$cgroup/cgroup.events" || sleep 0.1; done
    find "$cgroup" -depth -type d -delete
  fi
  [ ! -d "$work" ] || rmdir "$work"
}
earlier=$(mktemp -d)
trap 'clean_up; rm -rf "$earlier"' EXIT

# The upgrade tests start from the packages of an earlier build.
if [[ " $* " =~ \ (ansible|rpm)\  ]]; then
  dpkg-deb --extract "$dist"/quorate_*.deb "$earlier/build"
  "$here/earlier-build.sh" "$earlier/build/usr/bin/hanode" "$earlier/build/debug"
  CARGO_TARGET_DIR=$earlier/build "$root/scripts/dist.sh" dev "$earlier" >/dev/null
  rm -r "$earlier/build"
fi

for name in "$@"; do
  print_line "==> $name"
  started=$SECONDS
  case $name in
  cargo) "$here/cargo.sh" ;;
  tarball | rpm | ansible | image | helm | helm-recovery | helm-rendered)
    tools=/usr/sbin
    case $name in
    tarball) TOOLCHAIN=$(toolchain_prefix) && export TOOLCHAIN ;;
    ansible) tools=$(ansible_prefix)/bin ;;
    image) tools=$("$root/scripts/get-conda.sh" compose docker-compose)/bin ;;
    helm*)
      tools=$("$root/scripts/get-conda.sh" kubernetes kubernetes-{server,node,client}=1.34 etcd coredns)/bin
      tools+=:$(helm_prefix)/bin
      tools+=:$("$root/scripts/get-minio.sh")
      ;;
    esac
    case $name in
    helm) git -C "$root" archive "$latest_release" packaging/helm | tar -x -C "$earlier" ;;
    helm-recovery) next_postgres=$("$root/scripts/get-conda.sh" next-postgres postgresql=18) ;;
    esac
    work=$(mktemp -d /var/tmp/quorate-XXXXXX)
    cgroup=$(findmnt -n -t cgroup2 -o TARGET | head -n 1)/${work##*/}
    mkdir "$cgroup"
    (
      echo 0 >"$cgroup/cgroup.procs"
      exec env -i BASE="$BASE" TOOLCHAIN="${TOOLCHAIN:-}" QUORATE_TEST_KEEP="${QUORATE_TEST_KEEP:-}" LC_ALL=C.UTF-8 \
        NEXT_POSTGRES="${next_postgres:-}" PATH="$tools:/usr/sbin:/usr/bin" \
        unshare --mount --net --ipc --uts --cgroup --pid --fork --kill-child --mount-proc \
        "$here/sandbox.sh" "$root" "$dist" "$work" "$name" "$earlier"
    )
    clean_up
    ;;
  *) die "unknown test: $name" "choose from: tarball rpm ansible image helm helm-recovery helm-rendered cargo" ;;
  esac
  print_line "==> $name passed in $((SECONDS - started)) s"
done
