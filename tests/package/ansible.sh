#!/usr/bin/env bash
# Runs the Ansible role over SSH against fresh hosts with systemd.
# shellcheck source=tests/package/systemd-hosts.sh
. tests/systemd-hosts.sh

export ANSIBLE_SSH_ARGS="-F $PWD/ssh_config" ANSIBLE_PIPELINING=1 ANSIBLE_DISPLAY_SKIPPED_HOSTS=0
play() {
  ansible-playbook -i inventory.yml release/packaging/ansible/site.yml "$@" >play.log 2>&1 || { tail -n 60 play.log && return 1; }
}
changes_nothing() { play "$@" && prints '' sed -n '/^TASK/h; /^changed:/{x;p;x;p}' play.log; }
add_host() {
  boot "$1"
  echo "    $1: {ansible_host: 10.77.0.${1#n}, ${2:-}}" >>inventory.yml
}
cat >inventory.yml <<END
quorate:
  vars:
    ansible_python_interpreter: /usr/bin/python3
    quorate_package: $(realpath earlier/quorate_*.deb)
    quorate_backup_repository: {address: /mnt/backup}
    quorate_parameters: {work_mem: 8MB, jit: off, random_page_cost: 1.1, log_line_prefix: "%m 'ü' \"\$HOME\" "}
    quorate_sizing_options: {memory: 1GB}
    quorate_wait_seconds: 120
  hosts:
END

step "three fresh hosts become a closed cluster with proxy and backups"
for host in n1 n2 n3; do add_host "$host"; done
play
eventually is_healthy 3
refuses access.closed release/bin/hactl --endpoint 10.77.0.1:7400 status
create_application
prints "%m 'ü' \"\$HOME\" " sql 10.77.0.2:6434 'SHOW log_line_prefix'
prints 256MB sql 10.77.0.2:6434 'SHOW shared_buffers'
prints "$(on n1 nproc)" jq .sizing.cpus n1/etc/quorate/founders.json
eventually hactl backup now --fast
hactl backup check

step "a second run changes nothing, and does not size the cluster again"
sed -i /quorate_sizing_options/d inventory.yml
changes_nothing

step "a new package and a new parameter reach every node without an outage"
version=$(release/bin/hanode --version)
[ "$(on n1 hanode --version)" != "$version" ]
sed -i "s|quorate_package: .*|quorate_package: $(realpath dist/quorate_*.deb)|; s/work_mem: 8MB/work_mem: 9MB/" inventory.yml
epoch=$(cluster .epoch)
start_writer held 10.77.0.1:6432
start_writer fresh 10.77.0.2:6434
play
for host in n1 n2 n3; do
  prints "$version" on "$host" hanode --version
  prints /usr/bin/hanode on "$host" readlink "/proc/$(daemon_pid "$host")/exe"
done
prints 9MB sql 10.77.0.1:6432 'SHOW work_mem'
prints "${version#* }" cluster '[.members[].node_version] | unique[]'

step "a package that is not newer stops the play"
refuses 'later version' play --limit n1 --extra-vars "quorate_package=$(realpath earlier/quorate_*.deb)"
dpkg-deb --raw-extract earlier/quorate_*.deb same-version
sed -i "s/^Version:.*/Version: $(cat dist/VERSION)/" same-version/DEBIAN/control
dpkg-deb -Znone --build same-version same-version.deb
refuses "$(cat dist/VERSION) was not installed" play --limit n1 --extra-vars "quorate_package=$PWD/same-version.deb"

step "a standby and a witness join"
add_host n4
add_host n5 'quorate_witness: true'
play
eventually is_healthy 4
prints 'n1 n2 n3 n5' jq -r '[.nodes[] | select(.id > 0 and .change == "").name] | join(" ")' <(hactl node list -o json)
stop_writers 10.77.0.4:6432
prints "$epoch" cluster .epoch
changes_nothing --check --limit n1,n4

step "an invalid option stops the play at the first node, which keeps running"
daemon=$(daemon_pid n1)
refuses pool_sise play --extra-vars '{"quorate_proxy_options": {"pool_sise": 1}}'
prints 1 grep -c '^included: .*/node.yml' play.log
prints "$daemon" daemon_pid n1

step "a run repairs a node that does not stream"
on n4 sh -c 'sed -i "s/^control_plane = .*/control_plane = \"other\"/" /etc/quorate/hanode.toml; systemctl restart quorate'
eventually prints unknown cluster '.members[3].role'
play --limit n1,n4
eventually is_healthy 4

step "a lost controller is replaced by a fresh host"
[ "$(cluster .primary)" = n1 ] || hactl switchover --yes --to n1
power_off n3
umount n3
rm -r n3{,.upper,.work}
boot n3
refuses 'hactl node remove n3 --force' play --limit n3
eventually hactl node remove n3 --force --yes
play --limit n3 --extra-vars quorate_controller=true
eventually is_healthy 4
prints 5 jq '.nodes[] | select(.name == "n3" and .change == "").id' <(hactl node list -o json)

step "a reboot of the primary's host is a switchover"
[ "$(cluster .primary)" = n2 ] || hactl switchover --yes --to n2
eventually is_healthy 4
start_writer held 10.77.0.1:6432
power_off n2
boot n2
eventually is_healthy 4
stop_writers 10.77.0.2:6432
