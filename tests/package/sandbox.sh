#!/usr/bin/env bash
# Prepares the namespaces that run.sh has created, and runs a test in them: sandbox.sh CHECKOUT DIST WORK TEST EARLIER_DIST
set -euo pipefail
checkout=$1 dist=$2 work=$3 name=$4 earlier=$5
[ $$ -eq 1 ] || exit 2

mount -t tmpfs -o mode=0755 tmpfs "$work"
cd "$work"
cp -r "$checkout/tests/package" tests
cp -r "$dist" dist
cp -r "$earlier" earlier
mount -t tmpfs tmpfs "$checkout"
for dir in /run /var/lib /var/log /dev/shm; do mount -t tmpfs -o mode=0755 tmpfs "$dir"; done
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
# Unlike /proc/sys/net, these settings belong to the whole machine.
for dir in /proc/sys/{fs,kernel,vm}; do mount --bind -o ro "$dir" "$dir"; done
mount --make-rshared /
hostname sandbox
ip link set lo up

mkdir tmp release
(cd dist && sha256sum --quiet --check SHA256SUMS)
tar -xf dist/quorate-*.tar.gz -C release --strip-components 1
HOME=$work TMPDIR=$work/tmp timeout --foreground 3600 bash "tests/$name.sh" </dev/null
