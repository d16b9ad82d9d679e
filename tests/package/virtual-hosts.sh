# shellcheck shell=bash
# Virtual hosts with Debian's client programs and its user postgres. Each has its own network, /etc, /run, /srv,
# /var/log and /var/lib. The machine itself is not changed. Source this with the path of hanode in $1. Needs root.

here=$(cd "$(dirname "$0")" && pwd)
if [ $$ != 1 ]; then
  scratch=$(mktemp -d)
  trap 'rmdir "$scratch"' EXIT
  # If this process exits, --kill-child kills the namespace's init process and everything in it.
  WORK=$scratch unshare --mount --net --pid --fork --mount-proc --kill-child --propagation private bash "$0" "$@"
  exit
fi

declare -A holder
step() { printf '%s\n' "-- $* ($SECONDS s)" >&2; }
on() { nsenter --target "${holder[$1]}" --mount --net --wd="$WORK" "${@:2}"; }
as_postgres() { on "$1" runuser -u postgres -- env --chdir=/ "${@:2}"; }
fail() {
  printf '%s\n' "FAILED: $*" >&2
  cat "$WORK/last" >&2 || true
  for host in "${!holder[@]}"; do
    echo "---- $host" >&2
    on "$host" sh -c 'tail -n 25 /var/log/quorate.service.log; tail -n 8 /var/log/postgresql/*.log' >&2 || true
  done
  exit 1
}
trap '[ "$BASH_SUBSHELL" -gt 0 ] || fail "line ${BASH_LINENO[0]}/$LINENO: $BASH_COMMAND"' ERR
# Succeeds if a command prints a line that matches, whatever its exit status: shows PATTERN COMMAND...
shows() {
  "${@:2}" >"$WORK/last" 2>&1 || true
  grep -qE -- "$1" "$WORK/last"
}
eventually() {
  local end=$((SECONDS + 90))
  until "$@"; do
    [ "$SECONDS" -lt "$end" ] || fail "timed out waiting for: $*"
    sleep 0.2
  done
}
overlay() {
  mkdir -p "$2/upper" "$2/work"
  "${@:3}" mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$1"
}

mount -t tmpfs -o mode=0755 tmpfs "$WORK"
mkdir "$WORK/backup"
overlay /usr "$WORK/usr"
rm -f /usr/bin/hanode
touch /usr/bin/hanode
mount --bind "$1" /usr/bin/hanode
ln -sfn hanode /usr/bin/hactl
install -m 0644 "$here"/../../packaging/*.service /usr/lib/systemd/system/
install -D -m 0755 "$here/systemctl" /usr/local/sbin/systemctl
export PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin:$PATH LC_ALL=C.UTF-8 HOME=$WORK
unset "${!PG@}" "${!HACTL@}"
ip link add br0 type bridge
ip link set br0 up

# Boots a fresh host nNUMBER at 10.0.0.NUMBER, with /mnt/backup in its fstab: create_host NUMBER
create_host() {
  local i=$1
  unshare --mount --net sleep infinity &
  holder[n$i]=$!
  eventually grep -qx sleep "/proc/$!/comm"
  ip link add "v$!" type veth peer name eth0 netns "$!"
  ip link set "v$!" master br0 up
  overlay /etc "$WORK/etc$!" on "n$i"
  on "n$i" sh -ec "
    ip link set lo up; ip address add 10.0.0.$i/24 dev eth0; ip link set eth0 up
    for dir in /run /var/log /var/lib /mnt /srv; do mount -t tmpfs -o mode=0755 tmpfs \$dir; done
    mount -t tmpfs tmpfs /dev/shm
    rm -rf /etc/quorate /etc/postgresql/*
    mkdir /etc/quorate /mnt/backup
    cp '$here/../../packaging/etc/hactl.toml' /etc/quorate/
    install -d -o postgres -g postgres /var/lib/postgresql
    install -d -m 1775 -g postgres /var/log/postgresql
    echo '$WORK/backup /mnt/backup none bind 0 0' >/etc/fstab"
}
