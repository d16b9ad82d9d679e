"""Virtual hosts, each with its own address, /etc and /var/lib, and stand-ins for ssh and systemctl."""

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path

ROOT = Path("/run/test")
ADDRESSES = {f"pg{i}": f"10.0.0.{i}" for i in (1, 2, 3)} | {f"n{i}": f"10.0.0.1{i}" for i in (1, 2, 3)}
AS_POSTGRES = "setpriv --reuid=postgres --regid=postgres --init-groups env HOME=/var/lib/postgresql"

PROGRAMS = {
    "ssh": 'host=$1; shift; exec nsenter -t "$(cat /run/test/$host/pid)" -n -m -i bash -ec "cd /var/lib; $*"',
    # A stall of the test machine must not cause a failover or a timeout.
    "scp": r"""to=${!#}; to=/run/test/${to/:/}; cp "${@:1:$#-1}" "$to"
sed -i '/^node_id/a election_min_ms = 1000\nelection_max_ms = 2000\n[timing]\nttl_ms = 10000\nsuspect_ms = 8000' \
  "$to/hanode.toml"
sed -i '/^servers_max/a wait_ms = 60000' "$to/hanode.toml"
""",
    "hactl": '[ "$1" != cluster ] || set -- "$@" --yes; exec "$TEST_HACTL" "$@"',
    "systemctl": f"""case "$1 $3" in
'enable quorate') setsid "$TEST_HANODE" run --config /etc/quorate/hanode.toml >>/var/log/hanode.log 2>&1 </dev/null & ;;
'enable patroni') setsid {AS_POSTGRES} patroni /etc/patroni/patroni.yml >>/var/log/patroni.log 2>&1 </dev/null &
  echo $! >/var/lib/patroni.pid ;;
'disable patroni') pid=$(cat /var/lib/patroni.pid); kill "$pid"; tail --pid "$pid" -s 0.1 -f /dev/null ;;
*) exit 1 ;;
esac""",
}


def shell(script):
    subprocess.run(["bash", "-ec", script], check=True)


def until(what, condition, seconds=180):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.3)
    return result


def create(*names):
    """Creates the network and the hosts. The caller is in namespaces of its own."""
    shell(f"""mount -t tmpfs -o mode=755 tmpfs /run; mkdir -p {ROOT}/bin /run/quorate /run/postgresql
        ip link set lo up; ip link add lan up type bridge; ip address add 10.0.0.100/24 dev lan""")
    for name, text in PROGRAMS.items():
        (ROOT / "bin" / name).write_text(f"#!/bin/bash -e\n{text}\n")
        (ROOT / "bin" / name).chmod(0o755)
    for name in names:
        shell(f"""mkdir {ROOT}/{name}; cd {ROOT}/{name}; cp -a /etc .; rm -rf etc/postgresql etc/quorate
            mkdir -p etc/quorate etc/patroni var/lib var/log run/quorate
            install -d -o postgres run/postgresql var/lib/postgresql etc/postgresql/main""")
        mounts = "for dir in etc var/lib var/log run/quorate run/postgresql; do mount --bind $dir /$dir; done"
        script = f"{mounts}; echo $$ >pid; exec sleep infinity"
        holder = subprocess.Popen(["unshare", "-nmi", "sh", "-ec", script], cwd=ROOT / name)
        until(f"{name} exists", (ROOT / name / "pid").exists)
        shell(f"ip link add {name} up master lan type veth peer eth0 netns {holder.pid}")
        run(name, f"ip link set lo up; ip link set eth0 up; ip address add {ADDRESSES[name]}/24 dev eth0")


def start(host, script):
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([ROOT / "bin/ssh", host, script], text=True, **pipes)


def attempt(host, script):
    """Returns whether the script succeeded, and its output."""
    process = start(host, script)
    output = process.communicate(timeout=400)[0]
    return process.returncode == 0, output


def run(host, script):
    succeeded, output = attempt(host, script)
    assert succeeded, f"{host}: {script}\n{output}"
    return output


def crash(host, spared=None):
    """Kills the processes of a host, except those that descend from `spared`."""
    holder = int((ROOT / host / "pid").read_text())
    network = os.readlink(f"/proc/{holder}/ns/net")

    def is_spared(pid):
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        return pid in (holder, spared) or (parent > 0 and is_spared(parent))

    # A process that is being stopped may still fork, and a killed one is missing as an ancestor.
    stopped, count = set(), None
    while count != len(stopped):
        count = len(stopped)
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{pid}/ns/net") == network and not is_spared(pid):
                    os.kill(pid, signal.SIGSTOP)
                    stopped.add(pid)
    for pid in stopped:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def print_logs():
    for pattern in ("*/var/log/*.log", "*/var/lib/postgresql/log", "*/var/lib/quorate/log/*/*"):
        for path in sorted(ROOT.glob(pattern)):
            print(f"==> {path}", *path.read_text(errors="replace").splitlines()[-60:], sep="\n")
