#!/usr/bin/env bash
# Hosts with systemd and sshd: nN has the address 10.77.0.N. They share /mnt/backup, and have the packages in /dist.
# shellcheck source=tests/package/lib.sh
. tests/lib.sh

ip link add hosts type bridge
ip address add 10.77.0.254/24 dev hosts
ip link set hosts up
mkdir backup
ssh-keygen -q -t ed25519 -N '' -f key
cat >ssh_config <<END
User root
IdentityFile $PWD/key
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
ControlMaster auto
ControlPath $PWD/tmp/ssh-%h
ControlPersist 600
ConnectTimeout 10
END

on() { ssh -n -F ssh_config "10.77.0.${1#n}" "$(printf '%q ' "${@:2}")"; }
hactl() { on n1 hactl "$@"; }
show_logs() {
  hactl status || true
  for host in n?; do on "$host" journalctl --no-pager -u quorate -n 15; done
}

# Creates a host unless it exists, and starts it.
boot() {
  if [ ! -d "$1" ]; then
    mount_system host "$1"
    install -D -m 0600 key.pub "$1/root/.ssh/authorized_keys"
    echo "$1" >"$1/etc/hostname"
    printf '127.0.0.1 localhost %s\n' "$1" >"$1/etc/hosts"
    : >"$1/etc/resolv.conf"
  fi
  if [ ! -e "/run/netns/$1" ]; then
    ip netns add "$1"
    ip link add "$1" master hosts up type veth peer eth0 netns "$1"
    ip -n "$1" address add "10.77.0.${1#n}/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" link set lo up
  fi
  (
    echo 0 >"$(mktemp -d "/sys/fs/cgroup/$1-XXXX")/cgroup.procs"
    exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=passive --link-journal=no --resolv-conf=off --timezone=off \
      --directory "$1" --network-namespace-path "/run/netns/$1" --rlimit "NOFILE=1024:$(ulimit -Hn)" \
      --bind "$PWD/backup:/mnt/backup" --bind-ro "$PWD/dist:/dist" --bind-ro "$BASE/repository:/srv/repository"
  ) >"$1.log" 2>&1 &
  echo $! >"$1.pid"
  eventually on "$1" true
}

power_off() {
  on "$1" systemctl poweroff || true
  wait "$(cat "$1.pid")"
  ssh -F ssh_config -O exit "10.77.0.${1#n}" 2>/dev/null || true
}

daemon_pid() { on "$1" systemctl show --value -p MainPID quorate; }
postmaster_pid() { on "$1" pgrep -of 'bin/postgres -D /var/lib/quorate/main '; }

install_postgresql() {
  on "$1" sh -ec 'apt-get update; apt-get install -y --no-install-recommends postgresql-common
    echo "create_main_cluster = false" >>/etc/postgresql-common/createcluster.conf
    apt-get install -y --no-install-recommends postgresql-15' >apt.log 2>&1
}

# Follows the installation manual for a single node.
start_single_node() {
  on n1 sh -ec 'hactl init --closed --proxy --node n1=10.77.0.1; cp quorate-nodes/n1/* /etc/quorate/
    hanode check --config /etc/quorate/hanode.toml; systemctl enable --now quorate quorate-members' >/dev/null
}
