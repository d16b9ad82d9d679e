"""Two data centers that share a backup repository."""

import contextlib
import fcntl
import json
import os
import queue
import re
import signal
import struct
import threading
import time
from pathlib import Path

import hosts
from clients import Connection, Load, sql, try_sql
from hosts import ROOT, attempt, run, shell, until
from scenarios import SCHEMA, access_rules, kill_at, primaries, refused, set_access_rules

EAST, WEST = ["pg1", "pg2"], ["n1", "n2"]
REPOSITORY = ROOT / "repository"
ROUND_TRIP_SECONDS = 0.05
FORCE = "hactl cluster promote --accept-data-loss"
FOLLOW, PROMOTE, DEMOTE = (
    f"hactl cluster {verb} --source-config {ROOT}/east.toml" for verb in ("follow", "promote", "demote")
)


def separate(far_hosts):
    """Moves hosts behind a slow link. The kernel may lack netem, so a process relays the frames."""
    set_interface, tap_without_header, taps = 0x400454CA, 0x1002, []
    shell("ip link add far up arp off type bridge")
    for bridge in ("lan", "far"):
        taps.append(os.open("/dev/net/tun", os.O_RDWR))
        fcntl.ioctl(taps[-1], set_interface, struct.pack("16sH22x", f"to-{bridge}".encode(), tap_without_header))
        shell(f"ip link set to-{bridge} up master {bridge}")
    for host in far_hosts:
        shell(f"ip link set {host} master far")

    def receive(tap, frames):
        while True:
            frames.put((os.read(tap, 4096), time.monotonic() + ROUND_TRIP_SECONDS / 2))

    def send(tap, frames):
        for frame, due in iter(frames.get, None):
            time.sleep(max(0, due - time.monotonic()))
            os.write(tap, frame)

    if os.fork() == 0:
        for source, target in (taps, taps[::-1]):
            frames = queue.SimpleQueue()
            threading.Thread(target=receive, args=(source, frames)).start()
            threading.Thread(target=send, args=(target, frames)).start()
        threading.Event().wait()


def status(host):
    output = attempt(host, "hactl status -o json 2>/dev/null")[1]
    return (json.loads(output or "{}").get("clusters") or [{}])[0]


def start_site(name, nodes, is_standby, clients="samenet"):
    listed = " ".join(f"--node {host}={hosts.ADDRESSES[host]}" for host in nodes)
    options = f"--open --proxy --control-plane {name} --backup {REPOSITORY} --superuser-password-file password"
    run(nodes[0], f"(umask 077; echo secret >password); hactl init {options} --clients {clients} {listed}")
    for host in nodes:
        run(nodes[0], f"scp quorate-nodes/{host}/* {host}:/etc/quorate/")
        add_option(host, "[backup]", "verify_days = 0")
        if is_standby:
            add_option(host, "[[member]]", "standby_cluster = true")
            add_option(host, "[backup]", f'key_file = "{ROOT}/key"')
        run(host, "systemctl enable --now quorate")


def add_option(host, section, line):
    file = ROOT / host / "etc/quorate/hanode.toml"
    text = file.read_text()
    text += "" if f"\n{section}\n" in text else f"\n{section}\n"
    file.write_text(text.replace(f"\n{section}\n", f"\n{section}\n{line}\n"))


def await_standby(nodes, source):
    expected = {"source": source, "members_following": len(nodes), "members_serving_reads": len(nodes)}
    until(f"{nodes} follow {source}", lambda: status(nodes[0]).get("standby") == expected)


def start_sites():
    hosts.create(*EAST, *WEST)
    REPOSITORY.mkdir()
    separate(EAST)
    start_site("east", EAST, is_standby=False)
    until("the first site accepts writes", lambda: any(try_sql(host, SCHEMA) == [] for host in EAST))
    until("a backup exists", lambda: attempt(primaries(EAST)[0], "hactl backup now --fast")[0])
    run("pg1", f"umask 077; hactl backup key >{ROOT}/key")
    for host in EAST:
        add_option(host, "[[member]]", "standby_cluster = true")
    start_site("west", WEST, is_standby=True)
    await_standby(WEST, "east")
    (ROOT / "east.toml").write_text('endpoints = ["10.0.0.1:7400", "10.0.0.2:7400"]')


def log(host):
    return (ROOT / host / "var/log/hanode.log").read_text()


def restores(host):
    return log(host).count("restoring a base backup for the standby")


def inherited_rules():
    """The second site is initialized with the default rule, which the first never had."""
    hosts.create("pg1", "n1")
    REPOSITORY.mkdir()
    start_site("east", ["pg1"], is_standby=False, clients="10.0.0.0/24")
    until("the first site accepts writes", lambda: try_sql("pg1", SCHEMA) == [])
    sql("pg1", "CREATE ROLE leaver LOGIN PASSWORD 'secret'")
    set_access_rules("pg1", ["host all leaver all reject", *access_rules("pg1")])
    sql("pg1", "ALTER SYSTEM SET ssl_min_protocol_version = 'TLSv1'")
    until("a backup exists", lambda: attempt("pg1", "hactl backup now --fast")[0])
    sql("pg1", "ALTER SYSTEM RESET ssl_min_protocol_version")
    until("the rule is stored", lambda: "leaver" in attempt("pg1", "hactl backup config")[1])
    run("pg1", f"umask 077; hactl backup key >{ROOT}/key")
    start_site("west", ["n1"], is_standby=True)
    await_standby(["n1"], "east")
    login = "psql postgresql://{}:secret@10.0.0.11/postgres -c ''"
    run("pg1", login.format("app"))
    refused("pg1", login.format("leaver"), "pg_hba.conf rejects")

    print("-- an ALTER SYSTEM value that only the backup still has does not weaken the promoted cluster")
    add_option("pg1", "[[member]]", "standby_cluster = true")
    token = re.search(r"--token (\S+/\w+)", run("pg1", "hactl cluster demote main"))[1]
    promote = f"hactl cluster promote main --token {token}"
    refused("n1", promote, "ssl_min_protocol_version = TLSv1")
    run("n1", f"{promote} --set ssl_min_protocol_version=TLSv1.2")
    until("the second site has a primary", lambda: primaries(["n1"]))
    assert sql("n1", "SHOW ssl_min_protocol_version") == ["TLSv1.2"]
    refused("pg1", login.format("leaver"), "pg_hba.conf rejects")


def refusals():
    print("-- a switchover that would empty a table is refused, also if it cannot look for one")
    primary = Connection(primaries(EAST)[0])
    primary.query("CREATE UNLOGGED TABLE scratch ()")
    refused("n1", f"{PROMOTE} --dry-run", "postgres.public.scratch")
    rules = access_rules("pg1")
    set_access_rules("pg1", ["host all postgres 10.0.0.11/32 reject", *rules])
    until("the rule applies", lambda: "scratch" not in attempt("n1", f"{PROMOTE} --dry-run")[1])
    refused("n1", PROMOTE, "must admit the superuser")
    set_access_rules("pg1", rules)
    until("the rule is gone", lambda: "scratch" in attempt("n1", f"{PROMOTE} --dry-run")[1])
    primary.query("DROP TABLE scratch")
    refused("n1", "hactl reinit n2 --yes", "reinitialise.standby-cluster")
    run("n1", "hactl reload; hactl restart n2 --yes")


def switchover():
    start_sites()
    started = [sql(host, "SELECT pg_postmaster_start_time()") for host in WEST]
    print(run("n1", FOLLOW))
    assert started == [sql(host, "SELECT pg_postmaster_start_time()") for host in WEST]
    refusals()
    run("pg1", "hactl config set --yes work_mem=17MB")
    rules = access_rules("pg1")
    set_access_rules("pg1", ["host all leaver all trust", *rules])
    load = Load(["pg1", "n1"], EAST + WEST)
    for command in [PROMOTE, DEMOTE] * int(os.environ.get("ROUNDS", "5")):
        until("the primary site archives", lambda line=command: attempt("n1", f"{line} --dry-run")[0])
        pause = load.measure(lambda line=command: run("n1", line))
        print(f"{command.split()[2]}: writes paused for {pause:.2f} s, no client error")

    print("-- the repository changes its owner without hactl")
    until("the first site archives", lambda: attempt("n1", f"{PROMOTE} --dry-run")[0])
    set_access_rules("pg1", rules)
    kill_at("n1", PROMOTE, "the new primary")
    await_standby(EAST, "west")
    load.await_writes()
    load.verify(EAST + WEST)
    assert sql(primaries(WEST)[0], "SHOW work_mem") == ["17MB"]
    assert "leaver" not in str(access_rules("n1")), "a removed rule is back"
    alarms = [
        line
        for host in EAST + WEST
        for line in log(host).splitlines()
        if re.search('alarm="(pending-restart|backup)"', line)
    ]
    assert not alarms, alarms
    assert [restores(host) for host in EAST + WEST] == [0, 0, 1, 1]
    until("the demoted site retains no WAL", lambda: not any(sql(host, "TABLE pg_replication_slots") for host in EAST))

    print("-- a new primary that does not own the repository yet is not taken for a deposed one")
    until("the second site archives", lambda: attempt("n1", f"{DEMOTE} --dry-run")[0])
    run("n1", DEMOTE)
    until("the first site archives", lambda: attempt("n1", f"{PROMOTE} --dry-run")[0])
    for host in WEST:
        run(host, f"mount --bind -o ro {REPOSITORY} {REPOSITORY}")
    run("n1", PROMOTE)
    refused("n1", "hactl cluster demote", "lack recent WAL")
    for host in WEST:
        run(host, f"umount --lazy {REPOSITORY}")
    await_standby(EAST, "west")

    print("-- the primary site is lost, and stops when it returns")
    until("the live primary is seen", lambda: "accepts writes" in attempt("pg1", f"{FORCE} --dry-run")[1])
    refused("pg1", FORCE, "the primary of the other data center is running")
    for host in EAST + WEST:
        hosts.crash(host)
    for host in EAST:
        run(host, "systemctl enable --now quorate")
    await_standby(EAST, "west")
    rows = set(sql("pg1", "TABLE ledger"))
    refused("pg1", "hactl cluster promote", "--accept-data-loss")
    run("pg1", FORCE)
    assert rows <= set(sql("pg1", "TABLE ledger"))
    for host in WEST:
        run(host, "systemctl enable --now quorate")
    until("the lost site removes its cluster", lambda: "no clusters" in attempt("n1", "hactl status")[1])
    until("one primary is left", lambda: primaries(EAST + WEST) == ["pg1"])
    print(run("pg1", "hactl backup check"))


def signal_hanode(host, subcommand, action):
    network = os.readlink(f"/proc/{int((ROOT / host / 'pid').read_text())}/ns/net")
    found = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.readlink(process / "ns/net") == network and (process / "cmdline").read_text().split("\0")[1:2] == [
                subcommand
            ]:
                os.kill(int(process.name), action)
                found += 1
    assert found, f"hanode {subcommand} does not run on {host}"


def replicate(row):
    until(
        "a primary accepts the row",
        lambda: any(try_sql(host, f"INSERT INTO ledger VALUES ({row})") == [] for host in EAST),
    )
    until(f"row {row} arrives", lambda: all(try_sql(host, f"SELECT id FROM ledger WHERE id = {row}") for host in WEST))


def faults():
    start_sites()
    reader = Connection("n1")
    print("-- a session outlives the backup process, and a new timeline")
    signal_hanode("n1", "backup", signal.SIGKILL)
    replicate(1)
    run("pg1", "hactl switchover --yes")
    replicate(2)
    assert reader.query("TABLE ledger") == ["1", "2"]

    print("-- a crash needs no restore, but a manual promotion does")
    os.kill(int(run("n1", "ss -Hltnp sport = 5432").split("pid=")[1].split(",")[0]), signal.SIGKILL)
    try_sql("n2", "SELECT pg_promote(false)")
    until("the promoted member is restored", lambda: restores("n2") == 2)
    replicate(3)
    assert (restores("n1"), primaries(WEST)) == (1, [])

    print("-- a site that has never owned the repository stops after a forced failback")
    run("n1", FOLLOW)
    until("the first site archives", lambda: attempt("n1", f"{PROMOTE} --dry-run")[0])
    for host in WEST:
        run(host, f"mount --bind -o ro {REPOSITORY} {REPOSITORY}")
    run("n1", PROMOTE)
    for host in EAST + WEST:
        hosts.crash(host)
    for host in EAST:
        run(host, "systemctl enable --now quorate")
    until("the first site can be promoted", lambda: attempt("pg1", f"{FORCE} --dry-run")[0])
    run("pg1", FORCE)
    for host in WEST:
        run(host, "systemctl enable --now quorate")
    until("the lost site removes its cluster", lambda: "no clusters" in attempt("n1", "hactl status")[1])
    until("one primary is left", lambda: primaries(EAST + WEST) == ["pg1"])
