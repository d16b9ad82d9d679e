#!/usr/bin/env bash
# Runs the image with Podman: from the Compose file, and with mounted secrets and other seccomp profiles.
# shellcheck source=tests/package/build-image.sh
. tests/build-image.sh

compose() { (cd release/packaging/container && podman-compose -p try "$@") >compose.log 2>&1; }
container=try_n1_1
hactl() { podman exec "$container" hactl "$@"; }
show_logs() {
  tail compose.log
  for id in $(podman ps -aq); do podman logs --tail 15 "$id"; done
}

step "build the image"
build_image

step "the Compose file starts three nodes without root"
docker-compose --file release/packaging/container/compose.yaml config --quiet
compose up --detach
eventually is_healthy 3
mentions 'Seccomp:	2' podman exec try_n1_1 cat /proc/1/status
prints 999 podman exec try_n1_1 stat -c %u /proc/1
create_application

step "a crash of the daemon does not affect PostgreSQL"
[ "$(cluster .primary)" = n2 ] || hactl switchover --yes --to n2
eventually is_healthy 3
start_writer held 127.0.0.1:6501
started=$(podman exec try_n3_1 head -n 3 /var/lib/quorate/main/postmaster.pid)
# shellcheck disable=SC2016 # expanded in the container
podman exec try_n3_1 sh -c 'kill -9 "$(cat /var/lib/quorate/hanode.pid)"'
eventually mentions 'the daemon failed; restarting it' podman logs try_n3_1
eventually podman exec try_n3_1 curl -fs http://127.0.0.1:8008/readiness
prints "$started" podman exec try_n3_1 head -n 3 /var/lib/quorate/main/postmaster.pid

step "SIGTERM is a switchover"
podman stop --time 60 try_n2_1
prints 0 podman inspect --format '{{.State.ExitCode}}' try_n2_1
mentions 'shutting down PostgreSQL for the switchover' podman logs try_n2_1
podman start try_n2_1
eventually is_healthy 3
stop_writers 127.0.0.1:6502

step "so is SIGTERM while the daemon restarts"
hactl switchover --yes --to n2
eventually is_healthy 3
podman exec try_n2_1 sh -c 'kill -HUP 1; kill -TERM 1'
prints 0 podman wait try_n2_1
prints 2 grep -c 'shutting down PostgreSQL for the switchover' <(podman logs try_n2_1 2>&1)
podman start try_n2_1
eventually is_healthy 3

step "the kernel fences a primary whose daemon hangs"
hactl switchover --yes --to n2
eventually is_healthy 3
# shellcheck disable=SC2016
podman exec try_n2_1 sh -c 'kill -STOP "$(cat /var/lib/quorate/hanode.pid)"'
eventually podman exec try_n2_1 sh -c '! grep -qsx postgres /proc/[0-9]*/comm'
podman kill try_n2_1
podman wait try_n2_1
podman start try_n2_1
eventually is_healthy 3
has_all_rows 127.0.0.1:6502
compose down --timeout 0

step "the image's file is valid with other addresses and a Podman secret"
head -c 32 /dev/urandom | base64 | podman secret create quorate -
podman run --rm --network host --secret quorate,target=/etc/quorate/secrets/secret,gid=999,mode=0440 \
  -e QUORATE_NODE_ID=1 -e QUORATE_HOST=10.0.0.1 -e QUORATE_HOST_1=10.0.0.1 localhost/quorate hanode check --config /etc/quorate/hanode.toml

# As PID 1, with a secret as Kubernetes mounts it.
container=single
release/bin/hactl init --closed --node n1=127.0.0.1 --out single >/dev/null
chown root:999 single/n1/secret
chmod 0440 single/n1/secret
chmod 0755 single/n1
run_single() {
  podman run --detach --replace --name single --network none --cap-drop all --volume "$PWD/single/n1:/etc/quorate:ro" "$@" \
    localhost/quorate hanode run --config /etc/quorate/hanode.toml
}

step "Podman's default profile permits fencing, and a secret can have mode 0440"
run_single
eventually is_healthy 1
podman stop --time 60 single
mentions StopAll podman logs single

step "a kernel without close_range works"
sed 's/"close_range",//' release/packaging/container/seccomp.json >old-kernel.json
run_single --security-opt seccomp=old-kernel.json
eventually is_healthy 1

step "without namespaces, the error names the profile"
jq '.syscalls[0].names = ["unshare"] | .syscalls += [{names: ["clone"], action: "SCMP_ACT_ALLOW",
  args: [{index: 0, op: "SCMP_CMP_MASKED_EQ", value: 805306368, valueTwo: 0}]}, {names: ["clone3"], action: "SCMP_ACT_ERRNO", errnoRet: 38}]
  | .defaultErrnoRet = 1' release/packaging/container/seccomp.json >no-namespaces.json
run_single --security-opt seccomp=no-namespaces.json
eventually mentions /usr/share/quorate/seccomp.json podman logs single
podman exec single test -s /usr/share/quorate/seccomp.json
