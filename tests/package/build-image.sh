#!/usr/bin/env bash
# Configures Podman for the sandbox, and builds localhost/quorate from the Containerfile. No image is pulled.
# shellcheck source=tests/package/lib.sh
. tests/lib.sh

export DISABLE_HC_SYSTEMD=true CONTAINERS_CONF=$PWD/containers.conf CONTAINERS_STORAGE_CONF=$PWD/storage.conf
cat >containers.conf <<END
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=$(ulimit -Hn):$(ulimit -Hn)", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
pull_policy = "never"
runtime = "crun"
[network]
network_backend = "netavark"
network_config_dir = "$PWD/networks"
END
printf '[storage]\ndriver = "overlay"\ngraphroot = "%s/storage"\nrunroot = "/run/storage"\n' "$PWD" >storage.conf

# shellcheck disable=SC2120 # further options of buildah are optional
build_image() {
  tar -C "$BASE/minimal" -cf base.tar .
  podman import --quiet --change 'ENV PATH=/usr/sbin:/usr/bin' base.tar localhost/debian >/dev/null
  buildah build --isolation chroot --pull-never --build-arg BASE=localhost/debian --volume "$BASE/repository:/srv/repository:ro" \
    --build-arg VERSION="$(cat dist/VERSION)" "$@" \
    --tag localhost/quorate --file release/packaging/container/Containerfile dist >build.log 2>&1 || fail "$(tail build.log)"
  prints "$(cat dist/VERSION)" podman image inspect --format '{{index .Labels "org.opencontainers.image.version"}}' localhost/quorate
}
