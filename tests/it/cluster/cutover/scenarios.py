"""Cutovers with real sources. Run as root in the checkout: scenarios.py SCENARIO HANODE HACTL POSTGRES_BIN_DIR"""

import importlib
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import textwrap
import threading
import time
from pathlib import Path

import hosts
from clients import Connection, Load, SqlError, sql, try_sql
from hosts import ADDRESSES, AS_POSTGRES, ROOT, attempt, run, until

OLD, NEW = ["pg1", "pg2", "pg3"], ["n1", "n2", "n3"]
# Debian's layout: the configuration is outside the data directory.
DATA, CONFIG = "/var/lib/postgresql/data", "/etc/postgresql/main"
RULES = ["local all all peer", "host all leaver all reject", "host all all 10.0.0.0/24 scram-sha-256"]
SCHEMA = "CREATE ROLE app LOGIN PASSWORD 'secret'; CREATE TABLE ledger (id int PRIMARY KEY); GRANT ALL ON ledger TO app"
PG_CTL = f"{AS_POSTGRES} pg_ctl -s -D {DATA} -l /var/lib/postgresql/log -o --config-file={CONFIG}/postgresql.conf"
STOP = f'ssh pg1 "{AS_POSTGRES} touch {DATA}/standby.signal && {PG_CTL} restart -m fast"'
PROMOTE = f"ssh pg1 {PG_CTL} promote"
# A script that runs when a server stops.
AT_SHUTDOWN = ROOT / "at-shutdown"


def manual(heading):
    """Returns the shell blocks under a heading of the migration page."""
    section = Path("docs/migrate.md").read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    return [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)]


def refused(host, script, *expected):
    succeeded, output = attempt(host, script)
    assert not succeeded and all(text in output for text in expected), f"{script}\n{output}"


def primaries(servers):
    return [host for host in servers if try_sql(host, "SELECT pg_is_in_recovery()") == ["f"]]


def access_rules(host):
    return json.loads(run(host, "hactl config show -o json"))["spec"]["hba"]


def set_access_rules(host, rules):
    run(host, f"hactl config set --yes --no-wait 'hba={json.dumps(rules)}'")


def assert_fenced(host):
    """Requires that a primary rejects writes, and does not acknowledge those of a session that insists."""
    until(f"{host} is a primary", lambda: primaries([host]))
    try:
        sql(host, "CREATE TABLE stray ()")
        raise AssertionError(f"{host} accepts writes")
    except SqlError as error:
        assert "read-only transaction" in str(error), error
    hosts.start(
        host, f"psql postgresql://postgres:secret@{ADDRESSES[host]} -c 'BEGIN READ WRITE; CREATE TABLE t (); END'"
    )
    until("the commit waits", lambda: sql(host, "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"), 30)


def assert_needs_scram(host, follow):
    """Requires that hactl sends pg1 no password by another method, and needs consent to log in without one."""
    file = Path(f"{ROOT}/pg1{sql('pg1', 'SHOW hba_file')[0]}")
    rules = file.read_text()
    for method in ("password", "trust"):
        file.write_text(f"host all postgres {ADDRESSES[host]}/32 {method}\n{rules}")
        sql("pg1", "SELECT pg_reload_conf()")
        refused(host, f"{follow.strip()} --dry-run", "server did not use")
        _, output = attempt(host, f"{follow.strip()} --dry-run --allow-unverified-login")
        assert ("server did not use" in output) == (method == "password"), output
        assert ("parameter work_mem" in output) == (method == "trust"), output
    file.write_text(rules)
    sql("pg1", "SELECT pg_reload_conf()")


def assert_imported(host):
    assert sql(host, "SELECT current_setting('work_mem') || current_setting('shop.region')") == ["17MBeu"]
    rejected = sql(host, "SELECT user_name FROM pg_hba_file_rules WHERE auth_method = 'reject'")
    assert rejected == ["{quorate_agent}"] * 2 + ["{leaver}"]


def print_steps(host):
    """Prints the events of the last cutover, in milliseconds from its start."""
    events = sorted(json.loads(run(host, "hactl history -o json"))["events"], key=lambda event: event["id"])
    start = [event for event in events if re.match("cluster (pro|de)motion started", event["text"])][-1]
    for event in events[events.index(start) :]:
        print(f"{event['at_unix_ms'] - start['at_unix_ms']:8} {event['text']}")


def round_trips(load, host, promote, demote, count):
    pauses = {promote: [], demote: []}
    for command in [promote, demote] * int(os.environ.get("ROUNDS", count)):
        pauses[command].append(load.measure(lambda line=command: run(host, line)))
        print(f"{command.split()[2]}: writes paused for {pauses[command][-1]:.2f} s, no client error")
        print_steps(host)
    for command, times in pauses.items():
        print(f"{command.split()[2]}: median {statistics.median(times):.2f} s, longest {max(times):.2f} s")


def patronictl(arguments):
    return run("pg1", f"patronictl -c /etc/patroni/patroni.yml {arguments}")


def start_patroni(rules_in_dcs, tls, archive=None):
    AT_SHUTDOWN.touch()
    urls = "--listen-client-urls http://10.0.0.100:2379 --advertise-client-urls http://10.0.0.100:2379"
    hosts.shell(f"etcd --data-dir {ROOT}/etcd {urls} >{ROOT}/etcd.log 2>&1 &")
    parameters = {
        "work_mem": "17MB",
        "shared_buffers": "16MB",
        "shop.region": "eu",
        "password_encryption": "scram-sha-256",
    }
    if tls:
        hosts.shell(f"""cd {ROOT}; openssl req -x509 -nodes -subj /CN=shop -keyout key -out crt 2>/dev/null
            chown postgres key crt""")
        parameters |= {"ssl": "on", "ssl_cert_file": f"{ROOT}/crt", "ssl_key_file": f"{ROOT}/key"}
    if archive:
        hosts.shell(f"install -d -o postgres {archive}")
        parameters |= {"archive_mode": "on", "archive_command": f"cp %p {archive}/%f"}
    rules = [*RULES, "host replication replicator 10.0.0.0/24 scram-sha-256"]
    dynamic = {"use_pg_rewind": True, "parameters": parameters} | ({"pg_hba": rules} if rules_in_dcs else {})
    for host in OLD:
        api, server = f"{ADDRESSES[host]}:8008", f"{ADDRESSES[host]}:5432"
        config = {
            "scope": "shop",
            "name": host,
            "restapi": {"listen": api, "connect_address": api, "authentication": {"username": "a", "password": "b"}},
            "etcd3": {"host": "10.0.0.100:2379"},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "initdb": ["data-checksums", "no-sync", {"encoding": "UTF8"}, {"wal-segsize": "1"}],
                # Peers that were taken over stay listed for this long.
                "dcs": {"ttl": 120, "loop_wait": 3, "synchronous_mode": "quorum", "postgresql": dynamic},
            },
            "postgresql": {
                "listen": server,
                "connect_address": server,
                "data_dir": DATA,
                "config_dir": CONFIG,
                "before_stop": f"sh {AT_SHUTDOWN}",
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres", "password": "secret"},
                    "replication": {"username": "replicator", "password": "other"},
                },
            },
        }
        Path(f"{ROOT}/{host}/etc/patroni/patroni.yml").write_text(json.dumps(config))
        write_config(host, {"postgresql.conf": [], "pg_hba.conf": rules})
        run(host, "systemctl enable --now patroni")
        until("Patroni has a primary", lambda: primaries(["pg1"]))
    await_quorum("pg1")
    sql("pg1", SCHEMA)


def await_quorum(primary):
    query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
    until("Patroni has two standbys", lambda: try_sql(primary, query) == ["2"])


def write_config(host, files):
    for name, lines in files.items():
        Path(f"{ROOT}/{host}{CONFIG}/{name}").write_text("\n".join(lines) + "\n")
    run(host, f"chown -R postgres {CONFIG}")


def kill_at(host, command, text, action=subprocess.Popen.kill):
    """Runs `action` once the command prints `text`."""
    process = hosts.start(host, f"exec {command}")
    is_reached = any(text in line for line in process.stdout)
    action(process)
    print(process.communicate(timeout=400)[0], end="")
    assert is_reached, f"the command exited with {process.returncode} before it printed {text!r}"


def patroni_same_hosts():
    install, follow, take_over, promote, finish = manual("From Patroni")
    (demote,) = manual("Go back to Patroni")
    hosts.create(*OLD)
    start_patroni(rules_in_dcs=True, tls=True)
    print(run("pg1", install))
    assert_needs_scram("pg1", follow)
    print(run("pg1", follow))
    load = Load(["pg1", "pg2"], OLD)
    for host in OLD:
        run(host, f"{AS_POSTGRES} touch {DATA}/kept-{host}")
    refused("pg1", "hactl cluster follow --take-over pg2", "Patroni still runs")
    refused("pg1", "hactl cluster follow --take-over pg1", "the source's primary")
    load.measure(lambda: run("pg1", take_over))
    patronictl("edit-config --force --set synchronous_node_count=2")
    until("Patroni's quorum counts", lambda: "write_quorum=2" in attempt("pg1", f"{promote.strip()} --dry-run")[1], 60)
    patronictl("edit-config --force --set synchronous_node_count=1")
    until("the quorum is equal", lambda: attempt("pg1", f"{promote.strip()} --dry-run")[0])
    round_trips(load, "pg1", promote, demote, 10)

    print("-- a restart that overtakes the demotion does not bring back a primary")
    log, started = ROOT / "pg1/var/log/patroni.log", "database system is ready to accept connections"
    starts, control = log.read_text().count(started), "patronictl -c /etc/patroni/patroni.yml"
    AT_SHUTDOWN.write_text(f"echo held restart; until {control} show-config | grep standby_cluster; do sleep 1; done")
    # Patroni refuses a restart until it has finished the last promotion.
    restart = hosts.start(
        "pg1", f"until grep -q 'held restart' {log}; do {control} restart shop pg1 --force || :; done"
    )
    until("the restart has begun", lambda: "held restart" in log.read_text())
    load.measure(lambda: run("pg1", promote))
    restart.wait(timeout=180)
    AT_SHUTDOWN.write_text("")
    assert log.read_text().count(started) == starts
    load.verify(OLD)
    dry_run = f"{demote.strip()} --dry-run 2>&1"
    until("the way back is known to be asynchronous", lambda: "wait for 0 standbys" in attempt("pg1", dry_run)[1])
    patronictl("edit-config --force --set synchronous_mode=false --pg synchronous_standby_names=gone")
    until("the way back is refused", lambda: "commits would hang" in attempt("pg1", dry_run)[1])
    patronictl("edit-config --force --set synchronous_mode=quorum --pg synchronous_standby_names=null")
    load.measure(lambda: run("pg1", finish))
    assert "quorate_fence" not in run("pg1", "cat /var/lib/quorate/member/*/adopted/postgresql.auto.conf*")
    load.measure(lambda: run("pg1", "hactl switchover --to pg1 --yes"))
    load.verify(OLD)
    for host in OLD:
        run(host, f"test -e {DATA}/kept-{host}")
        assert_imported(host)
        assert sql(host, "SELECT slot_name FROM pg_replication_slots WHERE slot_name !~ '^quorate'") == []


def set_replay(servers, is_paused):
    for host in servers:
        if host in NEW:
            sql(host, f"SELECT pg_wal_replay_{'pause' if is_paused else 'resume'}()")
        else:
            # Patroni would resume a paused replay.
            (pid,) = sql(host, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'")
            os.kill(int(pid), signal.SIGSTOP if is_paused else signal.SIGCONT)


def pause_during_wait(command, lagging):
    """Requires that the command leaves Patroni's role alone if Patroni is paused while `lagging` catch up."""

    def pause(_):
        patronictl("pause")
        set_replay(lagging, is_paused=False)

    was_standby = "standby_cluster" in patronictl("show-config")
    kill_at("n1", command, "waiting: ", pause)
    assert ("standby_cluster" in patronictl("show-config")) == was_standby
    patronictl("resume --wait")


def patroni_new_hosts():
    _, follow, _, promote, _ = manual("From Patroni")
    (demote,), (install, finish) = manual("Go back to Patroni"), manual("On new hosts")
    hosts.create(*OLD, *NEW)
    start_patroni(rules_in_dcs=False, tls=False, archive=ROOT / "archive")
    sql("pg1", "".join(f"CREATE TABLE t{number} (name varchar(9));" for number in range(1000)))
    print(run("pg1", install))
    (ROOT / "anonymous.yml").write_text("postgresql: {}")
    refused("n1", f"{follow.strip()} --patroni-config {ROOT}/anonymous.yml", "401", "--patroni-config")
    assert sql("pg1", "SELECT rolname FROM pg_roles WHERE rolname ~ '^quorate'") == []
    print(run("n1", follow))
    load = Load(["n1", "n2"], OLD + NEW)
    patronictl("switchover --candidate pg2 --force")
    await_quorum("pg2")
    load.await_writes()
    load.verify(NEW)
    refused("n1", "hactl cluster follow --from 10.0.0.2", "use --from-patroni")
    patronictl("pause --wait")
    refused("n1", promote, "Patroni is paused")
    patronictl("resume --wait")
    round_trips(load, "n1", promote, demote, 10)
    for command, old, new, reason in [(promote, OLD, NEW, "source.lag"), (demote, NEW, OLD, "has not caught up")]:
        print(f"-- replay lag on {new} delays the cutover, and not the clients")
        set_replay(new, is_paused=True)
        sql(*primaries(old), "SELECT pg_logical_emit_message(true, '', repeat('x', 20000000))")
        load.measure(lambda line=command, text=reason: refused("n1", f"{line.strip()} --timeout 15s", text))
        load.measure(lambda line=command, servers=new: pause_during_wait(line, servers))
        assert len(primaries(old)) == 1
        load.measure(lambda line=command: run("n1", line))
    for command, text, side in [(promote, "last WAL record", NEW), (demote, "primary to stop", OLD)]:
        kill_at("n1", command, text)
        assert all("quorate_fence" in run(host, f"cat {DATA}/postgresql.auto.conf") for host in OLD)
        run("n1", command)
        assert len(primaries(OLD + NEW)) == len(primaries(side)) == 1
    load.measure(lambda: run("n1", f"{promote.strip()} --revoke-permits"))
    load.verify(OLD + NEW)
    archived = {int(file.name[16:], 16) for file in (ROOT / "archive").glob("?" * 24)}
    assert archived == set(range(min(archived), max(archived) + 1)), archived
    patronictl("edit-config --force --set standby_cluster=null")
    assert_fenced(*until("Patroni has a primary", lambda: primaries(OLD)))
    load.measure(lambda: run("n1", finish))
    load.verify(NEW)
    assert_imported("n2")


def patroni_recovery_settings():
    _, follow, _, promote, _ = manual("From Patroni")
    (demote,), (install, _) = manual("Go back to Patroni"), manual("On new hosts")
    hosts.create(*OLD, *NEW)
    start_patroni(rules_in_dcs=True, tls=False)
    patronictl("edit-config --force --set postgresql.use_slots=false")
    run("pg1", install)
    dry_run = f"{follow.strip()} --dry-run"
    until("use_slots is refused", lambda: "use_slots" in attempt("n1", dry_run)[1], 30)
    patronictl("edit-config --force --set postgresql.use_slots=true")
    until("the source can be followed", lambda: attempt("n1", dry_run)[0])
    run("n1", follow)

    def set_for_standbys(name, value, shown):
        patronictl(f"edit-config --force --set 'postgresql.recovery_conf.{name}={value}'")
        for host in set(OLD) - set(primaries(OLD)):
            until(f"{host} has {name}", lambda host=host: try_sql(host, f"SHOW {name}") == [shown])

    restore = f"cp {CONFIG}/%f %p"
    set_for_standbys("restore_command", restore, restore)
    run("pg1", f"echo '1 0/100028 a test restore' >{CONFIG}/00000002.history")
    alter_system("SET archive_cleanup_command = 'pg_archivecleanup archive %r'")
    refused("n1", promote, "would not start as a standby", "has archive_cleanup_command")
    run("pg1", f"rm {CONFIG}/00000002.history")
    alter_system("RESET archive_cleanup_command")
    run("n1", promote)
    # The standbys restart for a higher max_wal_senders, and Patroni can miss a change meanwhile.
    for host in OLD:
        until(f"{host} has restarted", lambda host=host: try_sql(host, "SHOW max_wal_senders") == ["32"])
    until("Patroni's members stream", lambda: patronictl("list -f tsv").count("streaming") == len(OLD))
    set_for_standbys("recovery_min_apply_delay", "5s", "5s")
    refused("n1", demote, "has recovery_min_apply_delay")
    set_for_standbys("recovery_min_apply_delay", "null", "0")
    run("n1", demote)
    assert len(primaries(OLD + NEW)) == len(primaries(OLD)) == 1


def start_quorate(nodes, options, nofailover=(), drain_ms=None):
    listed = " ".join(f"--node {host}={ADDRESSES[host]}" for host in nodes)
    run(nodes[0], "(umask 077; echo secret >password)")
    run(nodes[0], f"hactl init --superuser-password-file password --proxy {listed} {options}")
    run(nodes[0], f"sed -i '/^listen_addresses/a failover_priority = 9' quorate-nodes/{nodes[-1]}/hanode.toml")
    if drain_ms:
        run(nodes[0], f"sed -i '/^pool_size/a drain_ms = {drain_ms}' quorate-nodes/*/hanode.toml")
    for host in nofailover:
        run(nodes[0], f"sed -i '/^listen_addresses/a nofailover = true' quorate-nodes/{host}/hanode.toml")
    for host in nodes:
        run(nodes[0], f"scp quorate-nodes/{host}/* {host}:/etc/quorate/; ssh {host} systemctl enable --now quorate")


def start_single_server(nodes, spare_hosts=(), nofailover=()):
    hosts.create("pg1", *nodes, *spare_hosts)
    run(
        "pg1",
        f"echo secret >password; {AS_POSTGRES} initdb -kN --wal-segsize 1 -A scram-sha-256 --pwfile password {DATA}",
    )
    settings = [f"hba_file = '{CONFIG}/rules'", "listen_addresses = '*'", "shared_buffers = 16MB", "work_mem = 16MB"]
    settings += ["shop.region = eu", "wal_level = logical", "password_encryption = 'scram-sha-256'"]
    rules = [rule.replace("leaver", "@blocked") for rule in RULES]
    write_config("pg1", {"postgresql.conf": settings, "rules": rules, "blocked": ["leaver"]})
    run("pg1", f"{PG_CTL} start")
    sql("pg1", SCHEMA)
    start_quorate(nodes, "--follow --closed", nofailover)


def alter_system(change):
    sql("pg1", f"ALTER SYSTEM {change}")
    sql("pg1", "SELECT pg_reload_conf()")


def promote_with(command):
    return f"hactl cluster promote --stop-command '{command}'"


def demote_with(command):
    return f"hactl cluster demote --promote-command '{command}'"


def reads_from_standby(host):
    return Connection(host, 6433, "app").query("SELECT pg_is_in_recovery()") == ["t"]


def single_server():
    start_single_server(["n1"])
    follow, both = "hactl cluster follow --from 10.0.0.1", ["pg1", "n1"]
    assert_needs_scram("n1", follow)
    alter_system("SET synchronous_standby_names = '*'")
    refused("n1", follow, "contains *")
    assert sql("pg1", "SELECT rolname FROM pg_roles WHERE rolname ~ 'quorate'") == []
    alter_system("RESET synchronous_standby_names")

    print("-- a member that cannot run the source's data gets no reads")
    extensions = sql("pg1", "SELECT setting || '/extension' FROM pg_config WHERE name = 'SHAREDIR'")[0]
    run("n1", f"mount -t tmpfs tmpfs {extensions}")
    refused("n1", follow, "extension plpgsql is not installed")
    run("n1", f"umount {extensions}")
    sql("pg1", "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput'); CREATE UNLOGGED TABLE cache ()")
    alter_system("SET work_mem = '17MB'")
    alter_system("SET ssl_min_protocol_version = 'TLSv1.3'")
    refused("n1", promote_with(STOP), "slots: cdc", "postgres.public.cache", "changed since their import")
    sql("pg1", "SELECT pg_drop_replication_slot('cdc'); DROP TABLE cache")
    assert not reads_from_standby("n1")
    run("n1", "hactl cluster follow")
    until("the member serves reads", lambda: reads_from_standby("n1"))

    print("-- what the source has gained since the import is not dropped")
    for name, value in [("synchronous_standby_names", "other"), ("default_transaction_read_only", "on")]:
        alter_system(f"SET {name} = '{value}'")
        for command in ("hactl cluster follow", promote_with(STOP)):
            refused("n1", f"{command} --dry-run", name)
        alter_system(f"RESET {name}")
    run("n1", "hactl config set --yes --no-wait --unset ssl_min_protocol_version")
    refused("n1", f"{promote_with(STOP)} --dry-run", "ssl_min_protocol_version = TLSv1.3")
    run("n1", "hactl cluster follow")
    load = Load(["n1"], both)

    print("-- a command that does nothing, a crash, and a command that fails after a clean stop")
    refused("n1", promote_with("true") + " --max-pause 2s")
    assert primaries(both) == ["pg1"]
    refused("n1", promote_with(f"ssh pg1 {PG_CTL} stop -m immediate") + " --max-pause 3s")
    assert primaries(["n1"]) == []
    run("pg1", f"{PG_CTL} restart")
    load.await_writes()
    refused("n1", promote_with(f"{STOP}; false"), "--stop-command failed", "hactl cluster demote")
    assert primaries(both) == []
    run("pg1", f"echo host all guest all reject >>{CONFIG}/rules; {PG_CTL} reload")
    resume = f"{promote_with('true')} --dry-run"
    until("the new rule is noticed", lambda: "access rules have changed" in attempt("n1", resume)[1], 30)
    run("pg1", f"sed -i /guest/d {CONFIG}/rules; {PG_CTL} stop")
    refused("n1", f"{resume} --timeout 2s", "would get no write fence")
    run("pg1", f"{PG_CTL} start")
    run("n1", f"mount -t tmpfs tmpfs {extensions}")
    until("the members are compared", lambda: "plpgsql is not installed" in attempt("n1", resume)[1], 30)
    run("n1", f"umount {extensions}")
    run("n1", demote_with(PROMOTE))

    print("-- once the source may be promoted, the cluster may not")
    # Clients stay held for longer than in a switchover.
    count = 'psql -At postgresql://app:secret@10.0.0.1/postgres -c "SELECT count(*) FROM ledger WHERE id < 0"'
    load.measure(lambda: run("n1", promote_with(f"n=$({count}); sleep 4; [ $n = $({count}) ]; {STOP}")))
    assert_imported("n1")
    refused("n1", demote_with("false"), "--promote-command failed")
    refused("n1", promote_with(STOP), "source.stage")

    def overtake(suspended):
        suspended.send_signal(signal.SIGSTOP)
        run("n1", demote_with(PROMOTE))
        refused("n1", promote_with(STOP), "source.permit", f"PID {suspended.pid},")
        suspended.kill()

    kill_at("n1", demote_with("echo released; sleep 600") + " --revoke-permits", "released", overtake)
    load.await_writes()
    assert primaries(both) == ["pg1"]
    load.verify(both)

    print("-- only a source that is down can be abandoned")
    refused("n1", "hactl cluster promote --accept-data-loss", "accepts writes")
    run("pg1", f"sed -i '1i host all postgres all reject' {CONFIG}/rules; {PG_CTL} reload")
    dry_run = "hactl cluster promote --accept-data-loss --dry-run"
    until("one that rejects the login is not down", lambda: "is running" in attempt("n1", dry_run)[1], 30)
    assert "is running" not in attempt("n1", f"{dry_run} --primary-is-down")[1]
    hosts.crash("pg1")
    force = "hactl cluster promote --accept-data-loss"
    until("only the permit is in the way", lambda: "source.permit" in attempt("n1", force)[1], 30)
    run("n1", f"{force} --revoke-permits")
    load.await_writes()


def serializable_source():
    start_single_server(["n1"])
    alter_system("SET default_transaction_isolation = serializable")
    sql("pg1", "ALTER ROLE postgres SET default_transaction_isolation = 'read committed'")
    run("n1", "hactl cluster follow --from 10.0.0.1")
    run("n1", promote_with(STOP))
    assert primaries(["pg1", "n1"]) == ["n1"]
    run("n1", demote_with(PROMOTE))
    assert primaries(["pg1", "n1"]) == ["pg1"]


def audited_source():
    start_single_server(["n1"])
    # It fails under another search_path, as on a standby.
    body = "BEGIN IF current_setting('application_name') = 'quorate' THEN INSERT INTO audit_log SELECT; END IF; END"
    sql("pg1", "CREATE TABLE audit_log ()")
    sql("pg1", f"CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS $${body}$$")
    sql("pg1", "CREATE EVENT TRIGGER ddl ON ddl_command_end EXECUTE FUNCTION audit()")
    if sql("pg1", "SELECT 1 FROM pg_settings WHERE name = 'event_triggers'"):
        sql("pg1", "CREATE EVENT TRIGGER login ON login EXECUTE FUNCTION audit()")
    run("n1", "hactl cluster follow --from 10.0.0.1")
    run("n1", promote_with(STOP))
    assert primaries(["pg1", "n1"]) == ["n1"]
    run("n1", demote_with(PROMOTE))
    assert primaries(["pg1", "n1"]) == ["pg1"]


def nofailover_member():
    start_single_server(NEW, nofailover=["n2"])
    follow = "hactl cluster follow --from 10.0.0.1 --dry-run"
    alter_system("SET synchronous_standby_names = 'ANY 2 (a, b)'")
    until("the lower quorum is refused", lambda: "1 instead of 2 standbys" in attempt("n1", follow)[1], 60)
    alter_system("SET synchronous_standby_names = 'ANY 1 (a, b)'")
    run("n1", follow)


def later_timeline():
    start_single_server(["n1"])
    alter_system(f"SET restore_command = 'cp {CONFIG}/%f %p'")
    run("pg1", f"{PG_CTL} restart")
    run("n1", "hactl cluster follow --from 10.0.0.1")
    for path in (f"{CONFIG}/00000002.history", f"{DATA}/pg_wal/00000002.history"):
        run("pg1", f"echo '1 0/100028 a test restore' >{path}")
        refused("n1", promote_with(STOP), "would not start as a standby")
        assert primaries(["pg1", "n1"]) == ["pg1"]
        run("pg1", f"rm {path}")
    if sql("pg1", "SELECT 1 FROM pg_settings WHERE name = 'promote_trigger_file'"):
        alter_system(f"SET promote_trigger_file = '{CONFIG}/promote'")
        run("pg1", f"touch {CONFIG}/promote")
        refused("n1", promote_with(STOP), "would promote itself")
        alter_system("RESET promote_trigger_file")
        run("n1", "hactl cluster follow")
    run("n1", promote_with(STOP))


def standby_archive():
    """Only the standby has a restore_command, as is usual."""
    start_single_server(["n1"], spare_hosts=["pg2"])
    alter_system("SET unix_socket_directories = '/run/postgresql'")
    run("pg1", f"echo host replication postgres 10.0.0.2/32 trust >>{CONFIG}/rules; cp {CONFIG}/* {ROOT}/pg2{CONFIG}")
    run("pg1", f"{PG_CTL} restart")
    run("pg2", f"echo \"restore_command = 'cp {CONFIG}/%f %p'\" >>{CONFIG}/postgresql.conf; chown -R postgres {CONFIG}")
    run("pg2", f"{AS_POSTGRES} pg_basebackup -RN -c fast -h 10.0.0.1 -D {DATA}; {PG_CTL} start")
    run("n1", "hactl cluster follow --from 10.0.0.1,10.0.0.2")
    run("pg2", f"echo '1 0/100028 a test restore' >{CONFIG}/00000002.history")
    dry_run = f"{promote_with(STOP)} --dry-run"
    until("the timeline is refused", lambda: "finds 00000002.history" in attempt("n1", dry_run)[1], 30)
    run("pg2", f"rm {CONFIG}/00000002.history")
    until("a cutover is possible", lambda: attempt("n1", dry_run)[0])


def reverted_source():
    """The source returns from a snapshot, on the same timeline."""
    start_single_server(["n1"])
    run("n1", "hactl cluster follow --from 10.0.0.1")
    run("pg1", f"{PG_CTL} stop; cp -a {DATA} {DATA}.snapshot; {PG_CTL} start")
    sql("pg1", "INSERT INTO ledger SELECT generate_series(1, 50000)")
    until("the member has the rows", lambda: try_sql("n1", "SELECT count(*) FROM ledger") == ["50000"])
    run("pg1", f"{PG_CTL} stop; rm -r {DATA}; mv {DATA}.snapshot {DATA}; {PG_CTL} start")
    sql("pg1", "INSERT INTO ledger VALUES (0)")
    refused("n1", promote_with(STOP), "n1 has replayed timeline 1")
    assert primaries(["pg1", "n1"]) == ["pg1"]

    print("-- the alarm outlasts the source's lag, until the member is re-cloned")
    until("the alarm", lambda: "lost that WAL" in attempt("n1", "hactl status -o json")[1], 60)
    until("the member stops streaming", lambda: try_sql("n1", "SHOW primary_conninfo") == [""], 30)
    until("the member retains no WAL", lambda: sql("pg1", "TABLE pg_replication_slots") == [], 30)
    until("the member gets no reads", lambda: not reads_from_standby("n1"), 30)
    sql("pg1", "INSERT INTO ledger SELECT generate_series(1, 100000)")
    refused("n1", promote_with(STOP), "hactl reinit n1")
    refused("n1", "hactl restart n1 --yes", "the source has lost", "hactl reinit")
    assert sql("n1", "SELECT count(*) FROM ledger") == ["50000"]
    run("n1", "hactl reinit --yes n1")
    dry_run = f"{promote_with(STOP)} --dry-run"
    until("a cutover is possible", lambda: attempt("n1", dry_run)[0])

    print("-- a member is down until the source has passed its LSN")
    run("pg1", f"{PG_CTL} stop; cp -a {DATA} {DATA}.snapshot; {PG_CTL} start")
    sql("pg1", "INSERT INTO ledger SELECT generate_series(200001, 210000)")
    new_rows = "SELECT count(*) FROM ledger WHERE id > 200000"
    until("the member has the rows", lambda: try_sql("n1", new_rows) == ["10000"])
    hosts.crash("n1")
    run("pg1", f"{PG_CTL} stop; rm -r {DATA}; mv {DATA}.snapshot {DATA}; {PG_CTL} start")
    sql("pg1", "INSERT INTO ledger SELECT generate_series(300001, 400000)")
    run("n1", "systemctl enable --now quorate")
    until("the revert is found", lambda: "lost that WAL" in attempt("n1", dry_run)[1], 60)
    assert sql("n1", new_rows) == ["10000"]


def unsafe_source():
    start_single_server(["n1"])
    follow, names = "hactl cluster follow --from 10.0.0.1", ["fsync", "full_page_writes"]
    for name in names:
        alter_system(f"SET {name} = off")
        refused("n1", follow, f"{name} is off")
        alter_system(f"RESET {name}")
    psql = "psql postgresql://postgres:secret@10.0.0.1/template1"
    fixes = {"CONNECTION LIMIT 0": "CONNECTION LIMIT -1", "ALLOW_CONNECTIONS false": "ALLOW_CONNECTIONS true"}
    for closed, fix in fixes.items():
        run("pg1", f"{psql} -c 'ALTER DATABASE postgres {closed}'")
        refused("n1", follow, fix)
        run("pg1", f"{psql} -c 'ALTER DATABASE postgres {fix}'")
    run("n1", follow)

    print("-- a later change raises an alarm")
    changes = [(name, "off", f"{name} is off") for name in names]
    for name, value, text in [*changes, ("synchronous_standby_names", "'*'", "contains *")]:
        alter_system(f"SET {name} = {value}")
        until(text, lambda text=text: text in attempt("n1", "hactl status -o json")[1], 60)
        alter_system(f"RESET {name}")
        until("the alarm clears", lambda text=text: text not in attempt("n1", "hactl status -o json")[1], 60)

    print("-- a promotion only warns")
    alter_system("SET full_page_writes = off")
    dry_run = f"{promote_with(STOP)} --dry-run 2>&1"
    until("a cutover is possible", lambda: attempt("n1", dry_run)[0])
    assert "full_page_writes is off" in attempt("n1", dry_run)[1]


def pending_settings():
    start_single_server(["n1"])
    run("n1", "hactl cluster follow --from 10.0.0.1")
    alter_system("SET max_locks_per_transaction = 20")
    run("n1", "hactl cluster follow")
    run("n1", promote_with(STOP))
    until("the source restarts", lambda: try_sql("pg1", "SHOW max_locks_per_transaction") == ["64"])
    run("n1", demote_with(PROMOTE))
    alter_system("SET port = 5499")
    refused("n1", promote_with(STOP), "another port")
    alter_system("RESET port")
    until("the source can be replaced again", lambda: attempt("n1", f"{promote_with(STOP)} --dry-run")[0])


def unready_source():
    start_single_server(["n1"])
    run("n1", "hactl cluster follow --from 10.0.0.1")
    sql("pg1", "CREATE DATABASE closed")
    run("pg1", "psql postgresql://postgres:secret@10.0.0.1/closed -c 'CREATE UNLOGGED TABLE cache ()'")
    sql("pg1", "ALTER DATABASE closed ALLOW_CONNECTIONS false")
    refused("n1", promote_with(STOP), "inaccessible database", "--discard-unlogged")
    sql("pg1", "DROP DATABASE closed")
    sql("pg1", "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION feed WITH (connect = false)")
    sql("pg1", "ALTER SUBSCRIPTION feed ENABLE")
    fix = "ALTER SUBSCRIPTION feed SET (synchronous_commit = on)"
    refused("n1", promote_with(STOP), fix)
    run("n1", STOP)
    refused("n1", promote_with(STOP), fix)
    run("n1", PROMOTE)
    until("the cluster follows", lambda: fix in attempt("n1", f"{promote_with(STOP)} --dry-run")[1])
    sql("pg1", fix)
    print("-- the members' limits count even while none of them streams")
    until("n1 streams", lambda: sql("n1", "SELECT pid FROM pg_stat_wal_receiver"))
    run("pg1", f"{PG_CTL} restart -o --max-wal-senders=0")
    until("n1 does not stream", lambda: '"streaming": true' not in run("n1", "hactl status -o json"))
    dry_run = f"{promote_with(STOP)} --dry-run"
    until("the limit is refused", lambda: "max_wal_senders" in attempt("n1", dry_run)[1], 30)
    run("pg1", f"{PG_CTL} restart")
    run("n1", promote_with(STOP))
    for line in ("synchronous_standby_names = 'gone'", "recovery_min_apply_delay = '2min'"):
        run("pg1", f'echo "{line}" >>{CONFIG}/postgresql.conf; {PG_CTL} reload')
        refused("n1", demote_with(PROMOTE), line)
        assert primaries(["pg1", "n1"]) == ["n1"]
        run("pg1", f"sed -i '$d' {CONFIG}/postgresql.conf; {PG_CTL} reload")
    run("n1", demote_with(PROMOTE))


def inherited_settings():
    start_single_server(["n1"])
    certify = "openssl req -x509 -nodes -subj /CN=shop -keyout server.key -out server.crt"
    run("pg1", f"cd {DATA}; {AS_POSTGRES} {certify}; cp -p server.crt root.crl")
    for change in ("ssl = on", "ssl_crl_file = 'root.crl'"):
        sql("pg1", f"ALTER SYSTEM SET {change}")
    # The import goes by a library's name, so any library will do.
    library = f"{CONFIG}/pg_failover_slots.so"
    run("pg1", f"cp $(pg_config --pkglibdir)/auto_explain.so {library}")
    sql("pg1", f"ALTER SYSTEM SET shared_preload_libraries = '{library}'")
    run("pg1", f"echo pg_failover_slots.standby_slot_names = pg2 >>{CONFIG}/postgresql.conf")
    sql("pg1", "ALTER SYSTEM SET archive_cleanup_command = 'pg_archivecleanup archive %r'")
    run("pg1", f"{PG_CTL} -o '-c synchronous_commit=remote_apply -c shop.tier=gold' restart")
    keep_slots = "hactl config set wal_level=logical failover_slots=true --no-wait"
    refused("n1", "hactl cluster follow --from 10.0.0.1", keep_slots)
    run("n1", f"{keep_slots} --no-validate --yes; hactl cluster follow --from 10.0.0.1")
    assert "pg_failover_slots" not in run("n1", "hactl config show")
    imported = "SELECT current_setting('synchronous_commit') || current_setting('shop.tier', true)"
    assert sql("n1", imported) == ["remote_applygold"]
    assert sql("n1", "SELECT current_setting('archive_cleanup_command') = ''") == ["t"]

    print("-- the leftovers of a point-in-time recovery, and a revocation since the clone")
    alter_system("SET recovery_target_time = '2020-01-01'")
    run("pg1", f"echo >>{DATA}/root.crl")
    refused("n1", promote_with(STOP), "has recovery_target_time", "has archive_cleanup_command", "ssl_crl_file of")
    alter_system("RESET archive_cleanup_command")
    alter_system("RESET recovery_target_time")
    copy = sql("n1", "SHOW data_directory")[0] + "/root.crl"
    run("n1", f"echo >>{copy}")
    run("n1", promote_with(STOP))
    run("n1", f"echo >>{copy}")
    refused("n1", demote_with(PROMOTE), "ssl_crl_file of")
    assert primaries(["pg1", "n1"]) == ["n1"]

    print("-- the fence holds although the source commits asynchronously")
    run("pg1", f"echo synchronous_commit = off >>{CONFIG}/postgresql.conf; {PG_CTL} reload; {PG_CTL} promote")
    assert_fenced("pg1")


def other_collations():
    start_single_server(["n1"])
    sql("pg1", 'CREATE TABLE names (name text COLLATE "sv-x-icu" PRIMARY KEY)')
    run("n1", "hactl cluster follow --from 10.0.0.1")
    until("the member serves reads", lambda: reads_from_standby("n1"))
    version = "CREATE OR REPLACE FUNCTION pg_catalog.pg_collation_actual_version(oid) RETURNS text LANGUAGE sql AS"
    differing = f"{version} $$SELECT real_version($1) || repeat('.1', pg_is_in_recovery()::int)$$"
    login = "psql postgresql://app:secret@" + ADDRESSES["n1"] + "/postgres -c ''"

    def await_rejection():
        until("the member rejects clients", lambda: "pg_hba.conf rejects" in attempt("pg1", login)[1], 60)
        assert not reads_from_standby("n1")
        Connection("n1", 6432, "app").query("DELETE FROM ledger")

    sql("pg1", f"ALTER FUNCTION pg_collation_actual_version RENAME TO real_version; {differing}")
    await_rejection()
    dry_run = f"{promote_with(STOP)} --dry-run"
    until("the Raft leader refuses a cutover", lambda: "source.collation" in attempt("n1", dry_run)[1], 30)
    sql("pg1", f"{version} 'SELECT real_version($1)'")
    until("the member serves reads again", lambda: reads_from_standby("n1"))
    run("pg1", login)

    print("-- after a library update, no client gets in before the comparison")
    sql("pg1", f"{version} 'SELECT real_version($1) WHERE 1 / (NOT pg_is_in_recovery())::int = 1'")
    until("the comparison fails", lambda: try_sql("n1", "SELECT pg_collation_actual_version(950)") is None)
    for update, is_admitted in [(":", True), ("touch /etc/ld.so.cache", False)]:
        hosts.crash("n1")
        run("n1", f"{update}; systemctl enable --now quorate")
        until("the superuser logs in", lambda: try_sql("n1", "SELECT 1"))
        assert attempt("pg1", login)[0] == is_admitted, update
    sql("pg1", f"{version} 'SELECT real_version($1)'")
    until("the member admits clients", lambda: attempt("pg1", login)[0])

    print("-- a primary admits the clients that have to reindex it")
    sql("pg1", differing)
    await_rejection()
    hosts.crash("pg1")
    until("the cluster is promoted", lambda: attempt("n1", "hactl cluster promote --accept-data-loss")[0], 60)
    sql("n1", "REINDEX TABLE names")


def late_objects():
    """Clients create objects between the last check and the shutdown of the old primary."""
    start_single_server(["n1"])
    run("n1", "hactl cluster follow --from 10.0.0.1")
    # The member appears to have another version of ICU.
    sql(
        "pg1",
        "ALTER FUNCTION pg_collation_actual_version RENAME TO real_version; "
        "CREATE FUNCTION pg_catalog.pg_collation_actual_version(oid) RETURNS text LANGUAGE sql AS $$"
        "SELECT real_version($1) || CASE WHEN current_setting('quorate.role', true) <> '' AND collprovider = 'i' "
        "THEN '.1' ELSE '' END FROM pg_collation WHERE oid = $1$$",
    )
    psql = f"psql postgresql://postgres:secret@10.0.0.1/postgres -f {ROOT}/late.sql"
    names = 'CREATE TABLE names (name text COLLATE "sv-x-icu" PRIMARY KEY)'
    until("a cutover is possible", lambda: attempt("n1", f"{promote_with(STOP)} --dry-run")[0])

    (ROOT / "late.sql").write_text(names)
    refused("n1", promote_with(f"{psql}; {STOP}"), "sv-x-icu", "during the cutover")
    login = "psql postgresql://postgres:secret@" + ADDRESSES["n1"] + "/postgres -c ''"
    refused("n1", promote_with(STOP))
    until("the member rejects clients", lambda: not attempt("pg1", login)[0], 60)
    refused("n1", promote_with(STOP))
    assert not primaries(["pg1", "n1"])
    run("n1", demote_with(PROMOTE))
    sql("pg1", "DROP TABLE names")
    until("a cutover is possible again", lambda: attempt("n1", f"{promote_with(STOP)} --dry-run")[0])

    (ROOT / "late.sql").write_text("CREATE UNLOGGED TABLE cache AS SELECT 1")
    assert "unlogged rows" in run("n1", promote_with(f"{psql}; {STOP}"))

    print("-- the way back is checked too")
    sql("n1", f"DROP TABLE cache; {names}")
    until("the source has the table", lambda: try_sql("pg1", "TABLE names") == [])
    refused("n1", demote_with(PROMOTE), "sv-x-icu")
    sql("n1", "DROP TABLE names")
    run("n1", demote_with(PROMOTE))


def source_failover():
    members = ["n1", "n2"]
    start_single_server(members, spare_hosts=["pg2"])
    # Some builds default to /tmp, which the hosts share.
    alter_system("SET unix_socket_directories = '/run/postgresql/'")
    # That directory is public however it is spelled, so the rule does not rely on it.
    run("pg1", f"echo local all backup trust >>{CONFIG}/rules")
    run("pg1", f"echo host replication postgres 10.0.0.2/32 trust >>{CONFIG}/rules; cp {CONFIG}/* {ROOT}/pg2{CONFIG}")
    AT_SHUTDOWN.touch()
    archived = ROOT / "archive"
    hosts.shell(f"install -d -o postgres {archived}")
    archive = f"! grep -q stopping postmaster.pid || sh {AT_SHUTDOWN} && touch {archived}/%f"
    for setting in ("wal_keep_size = '64MB'", "archive_mode = on", f"archive_command = '{archive}'"):
        alter_system(f"SET {setting}")
    run("pg1", f"{PG_CTL} restart")
    run(
        "pg2",
        f"chown -R postgres {CONFIG}; {AS_POSTGRES} pg_basebackup -RN -c fast -h 10.0.0.1 -D {DATA}; {PG_CTL} start",
    )
    follow = "hactl cluster follow --from 10.0.0.1,10.0.0.2"
    run("pg2", f"sed -i '1i host all guest all reject' {CONFIG}/rules; {PG_CTL} reload")
    until("other rules are refused", lambda: "make the files equal" in attempt("n1", f"{follow} --dry-run")[1], 30)
    run("pg2", f"sed -i 1d {CONFIG}/rules; {PG_CTL} reload")
    until("the rules are equal", lambda: attempt("n1", f"{follow} --dry-run")[0])
    run("pg2", f"echo work_mem = 8MB >>{CONFIG}/postgresql.conf; {PG_CTL} reload")
    until("other values are listed", lambda: "values of work_mem," in attempt("n1", f"{follow} --dry-run")[1], 30)
    run("pg2", f"sed -i '$d' {CONFIG}/postgresql.conf; {PG_CTL} reload")
    until("the files are loaded", lambda: attempt("n1", f"{follow} --dry-run")[0])
    run("n1", follow)

    def await_status(text):
        until(text, lambda: text in attempt("n1", "hactl status -o json")[1])

    def await_rows(servers, rows):
        until(
            f"{servers} have {rows}", lambda: all(try_sql(host, "TABLE ledger ORDER BY 1") == rows for host in servers)
        )

    print("-- members keep WAL that only one of two primaries has, and are rewound once that one is gone")
    run("pg2", f"{PG_CTL} promote")
    sql("pg2", "CHECKPOINT")
    await_status("primaries at the same time")
    Connection("n1", 6432, "app").query("INSERT INTO ledger VALUES (1)")
    await_rows(members, ["1"])
    run("pg1", f"{PG_CTL} stop -m immediate")
    await_rows(members, [])
    Connection("n1", 6432, "app").query("INSERT INTO ledger VALUES (2)")
    await_rows(members, ["2"])
    until("both members were rewound", lambda: run("n1", "hactl history").count("rewound with pg_rewind") == 2)
    await_status("lost-commits")
    until("both keep the lost WAL", lambda: run("n1", "hactl old-data -o json").count('"lost_commits"') == 2)
    until("a member serves reads", lambda: reads_from_standby("n1"))

    print("-- the source follows the promoted cluster, and its promotion raises an alarm")
    refused("n1", promote_with(STOP.replace("pg1", "pg2")), "would get no write fence: 10.0.0.1")
    run("n1", "hactl cluster follow --from 10.0.0.2")
    AT_SHUTDOWN.write_text("false")
    (last,) = sql("pg2", "SELECT pg_walfile_name(pg_logical_emit_message(true, '', ''))")
    (archived / last).symlink_to("missing/file")
    assert "may lack" in run("n1", promote_with(STOP.replace("pg1", "pg2")) + " --timeout 10s 2>&1")
    assert (ROOT / f"pg2{DATA}/pg_wal/archive_status/{last}.ready").exists(), "a failover would leave a gap"
    (archived / last).unlink()
    (primary,) = primaries(members)
    until(
        "the last segment is archived", lambda: sql(primary, "SELECT pg_reload_conf()") and (archived / last).exists()
    )
    (archived / last).unlink()
    run("n1", promote_with(STOP.replace("pg1", "pg2")))
    assert not (archived / last).exists(), "it was archived twice"
    sql(primary, "INSERT INTO ledger VALUES (3)")
    await_rows(["pg2", *members], ["2", "3"])
    assert sql(primary, "SELECT active FROM pg_replication_slots WHERE slot_name = 'quorate_source'") == ["t"]
    until("the members' slots are dropped", lambda: sql("pg2", "TABLE pg_replication_slots") == [])
    archive_slot = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'quorate__archive'"
    until("the primary retains WAL for the archive", lambda: sql(primary, archive_slot) == ["1"])
    demote = demote_with(PROMOTE.replace("pg1", "pg2"))
    until("the archive alarm clears", lambda: attempt("n1", f"{demote} --dry-run")[0])
    refused("n1", demote, "the demotion was aborted")
    assert "the WAL archive would have a gap" in run("n1", "hactl history")
    # This takes longer than other shutdowns may.
    AT_SHUTDOWN.write_text("sleep 2")
    until("the primary is back", lambda: attempt("n1", f"{demote} --dry-run")[0])
    run("n1", demote)
    AT_SHUTDOWN.write_text("")
    until("a follower retains no WAL for the archive", lambda: try_sql(primary, archive_slot) == ["0"], seconds=60)
    kill_at("n1", promote_with(STOP.replace("pg1", "pg2")), "last WAL record")
    until("the cluster is promoted without hactl", lambda: primaries(members))
    run("pg2", f"{PG_CTL} promote")
    await_status("source-writable")
    assert_fenced("pg2")


def quorate_source():
    hosts.create("pg1", "n1")
    start_quorate(["pg1"], "--open --control-plane east")
    start_quorate(["n1"], "--follow --closed --control-plane west")
    until("the source accepts writes", lambda: try_sql("pg1", SCHEMA) == [])
    refused("n1", "hactl cluster follow --from 10.0.0.1", "use --source-config")
    (ROOT / "east.toml").write_text('endpoints = ["10.0.0.1:7400"]')
    follow, promote, demote = (
        f"hactl cluster {verb} --source-config {ROOT}/east.toml" for verb in ("follow", "promote", "demote")
    )
    print(run("n1", follow))
    # A trust rule for all users would admit a site's role that no rule names.
    for host in ("pg1", "n1"):
        rules = str(access_rules(host))
        assert "quorate_site_east" in rules and "quorate_site_west" in rules, rules
    set_access_rules("pg1", ["host all leaver all reject", *access_rules("pg1")])
    refused("n1", f"{promote} --dry-run", "access rules have changed")
    run("pg1", "hactl config set --yes ssl_min_protocol_version=TLSv1.3")
    refused("n1", f"{promote} --dry-run", "ssl_min_protocol_version")
    names = ["track_commit_timestamp", "shared_preload_libraries"]
    run("pg1", "hactl config set --yes {}=on {}=auto_explain timezone=CET".format(*names))
    run("pg1", "hactl restart --rolling --yes")
    refused("n1", f"{promote} --dry-run", *names, "lacks auto_explain", "timezone")
    run("n1", follow)
    refused("n1", f"{promote} --dry-run", *(f"still runs with {name}" for name in names))
    run("n1", "hactl restart n1 --yes")
    sql("n1", "ALTER SYSTEM SET ssl_min_protocol_version = 'TLSv1.2'")
    sql("n1", "SELECT pg_reload_conf()")
    refused("n1", f"{promote} --dry-run", "still runs with ssl_min_protocol_version")
    sql("n1", "ALTER SYSTEM RESET ssl_min_protocol_version")
    sql("n1", "SELECT pg_reload_conf()")
    load = Load(["pg1", "n1"], ["pg1", "n1"])
    round_trips(load, "n1", promote, demote, 10)
    run("pg1", "hactl config set --yes synchronous_commit=remote_apply")
    refused("n1", f"{promote} --dry-run", "synchronous_commit")
    run("n1", follow)
    kill_at("n1", promote, "primary to stop")
    run("n1", promote)
    load.await_writes()
    load.verify(["pg1", "n1"])
    set_access_rules("n1", ["host all guest all reject", *access_rules("n1")])
    refused("n1", f"{demote} --dry-run", "access rules have changed")


def slow_demotion():
    """The old primary waits for its standby's replay, for longer than both limits of the command."""
    east, west = ["pg1", "pg2"], ["n1", "n2"]
    hosts.create(*east, *west)
    start_quorate(east, "--open --control-plane east")
    start_quorate(west, "--follow --closed --control-plane west", drain_ms=5000)
    until("the source accepts writes", lambda: any(try_sql(host, SCHEMA) == [] for host in east))
    until("its standby is cloned", lambda: all(try_sql(host, "TABLE ledger") == [] for host in east))
    (ROOT / "east.toml").write_text('endpoints = ["10.0.0.1:7400", "10.0.0.2:7400"]')
    run("n1", f"hactl cluster follow --source-config {ROOT}/east.toml")
    promote = f"hactl cluster promote --source-config {ROOT}/east.toml"
    until("a cutover is possible", lambda: attempt("n1", f"{promote} --dry-run")[0])
    (primary,) = primaries(east)
    (standby,) = set(east) - {primary}

    def current_round():
        return int(json.loads(run("n1", "hactl status -o json 2>/dev/null || true"))["clusters"][0]["source"]["round"])

    print("-- a command that is suspended until its hold has expired leaves the source alone")
    # The hold waits for this transaction.
    client = Connection("n1", 6432, "app")
    client.query("BEGIN; SELECT 1")
    before = current_round()
    suspended = hosts.start("n1", f"exec {promote} --max-pause 10s")
    until("the hold begins", lambda: current_round() > before)
    suspended.send_signal(signal.SIGSTOP)
    until("the hold expires", lambda: current_round() > before + 1)
    del client
    suspended.send_signal(signal.SIGCONT)
    print(suspended.communicate(timeout=400)[0], end="")
    assert primaries(east + west) == [primary]

    sql(standby, "SELECT pg_wal_replay_pause()")
    sql(primary, "INSERT INTO ledger VALUES (1)")

    def create_late(_):
        sql(primary, "CREATE UNLOGGED TABLE late AS SELECT 1")
        sql(standby, "SELECT pg_wal_replay_resume()")

    print("-- an unlogged table that is created meanwhile keeps its rows")
    kill_at("n1", promote, "primary to stop", create_late)
    until("the same primary has them", lambda: try_sql(primary, "TABLE late") == ["1"], 30)
    until("it accepts writes", lambda: try_sql(primary, "DROP TABLE late") == [])
    until("a cutover is possible", lambda: attempt("n1", f"{promote} --dry-run")[0])
    sql(standby, "SELECT pg_wal_replay_pause()")
    sql(primary, "UPDATE ledger SET id = id")

    def resume_later(_):
        time.sleep(12)
        assert primaries(east + west) == [primary]
        sql(standby, "SELECT pg_wal_replay_resume()")

    kill_at("n1", f"{promote} --timeout 8s --max-pause 5s", "primary to stop", resume_later)
    (promoted,) = primaries(east + west)
    assert promoted in west
    assert sql(promoted, "TABLE ledger") == ["1"]


def slow_archiver():
    """The shutdown would wait for the whole backlog, and the restart would be killed halfway."""
    start_single_server(["n1"])
    alter_system("SET archive_mode = on")
    alter_system("SET archive_command = 'sleep 0.3'")
    run("pg1", f"{PG_CTL} restart")
    run("n1", "hactl cluster follow --from 10.0.0.1")
    until("a cutover is possible", lambda: attempt("n1", f"{promote_with(STOP)} --dry-run")[0])
    is_done = threading.Event()

    def write_segments():
        while not is_done.wait(0.1):
            try_sql("pg1", "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()")

    threading.Thread(target=write_segments, daemon=True).start()
    time.sleep(2)
    refused("n1", f"{promote_with(STOP)} --timeout 20s --max-pause 4s", "has not archived")
    assert primaries(["pg1", "n1"]) == ["pg1"]
    # Like pgBackRest's asynchronous archiver: it pauses, and then accepts all that was queued before.
    batch = "test %p -ot batch || { touch batch; sleep 0.5; }"
    alter_system(f"SET archive_command = '{batch}'")
    run("n1", "hactl cluster follow")
    run("n1", promote_with(STOP))
    is_done.set()


def kill_at_each_step(choose_victim):
    """Crashes the host that `choose_victim` picks from the status, or hactl if it picks none."""
    start_single_server(NEW)
    run("n1", "hactl cluster follow --from 10.0.0.1")
    servers, limits = ["pg1", *NEW], " --max-pause 15s --timeout 40s --revoke-permits"
    load, proceed = Load(["n1"], servers), ROOT / "proceed"
    pause = f"until [ -e {proceed} ]; do sleep 0.1; done"
    steps = [
        ("clients held", promote_with(f"echo clients held; {pause}; {STOP}")),
        ("primary to stop", demote_with(PROMOTE)),
        ("source stopped", promote_with(f"{STOP}; echo source stopped; {pause}")),
        ("cluster demoted", demote_with(f"echo cluster demoted; {pause}; {PROMOTE}")),
        ("last WAL record", promote_with(STOP)),
        ("source promoted", demote_with(f"{PROMOTE}; echo source promoted; {pause}")),
        ("the new primary", promote_with(STOP)),
    ]
    for text, command in steps:
        proceed.unlink(missing_ok=True)
        victim = choose_victim(json.loads(run("n1", "hactl status -o json")))

        def kill(process, victim=victim):
            if victim:
                hosts.crash(victim, spared=process.pid)
            else:
                process.kill()
                # This ends only if the shell command was killed with it.
                process.stdout.read()
            proceed.touch()

        kill_at("n1", command + limits, text, kill)
        assert len(primaries(servers)) <= 1
        if victim == "pg1":
            # Killed processes may not have released the shared memory yet.
            until("the source runs", lambda: attempt("pg1", f"{PG_CTL} status || {PG_CTL} start")[0])
        elif victim:
            run(victim, "systemctl enable --now quorate")
        if (victim, text) == ("pg1", "clients held"):
            assert primaries(NEW) == [], "a crashed source must not promote"
            run("n1", demote_with(PROMOTE))
        is_promotion = "--stop-command" in command
        run("n1", promote_with(STOP) if is_promotion else demote_with(PROMOTE))
        load.await_writes()
        load.verify(servers)
        assert len(primaries(servers)) == len(primaries(NEW if is_promotion else ["pg1"])) == 1


def kill_hactl():
    kill_at_each_step(lambda _: None)


def kill_leader():
    kill_at_each_step(lambda status: status["raft"]["leader"])


def kill_candidate():
    kill_at_each_step(lambda status: status["clusters"][0].get("primary") or "n3")


def kill_source():
    kill_at_each_step(lambda _: "pg1")


def kill_beside_patroni(choose_victim):
    """Like `kill_at_each_step`. A cutover does not wait until Patroni's primary is back as a standby."""
    _, follow, _, promote, _ = manual("From Patroni")
    (demote,), (install, _) = manual("Go back to Patroni"), manual("On new hosts")
    promote, demote = (f"{line.strip()} --max-pause 15s --timeout 40s --revoke-permits" for line in (promote, demote))
    hosts.create(*OLD, *NEW)
    start_patroni(rules_in_dcs=True, tls=False)
    run("pg1", install)
    run("n1", follow)
    load, source = Load(["n1"], OLD + NEW), "pg1"

    def is_ready(command):
        succeeded, output = attempt("n1", command.replace("--revoke-permits", "--dry-run"))
        return succeeded or "source.permit" in output

    def finish(command):
        succeeded, output = attempt("n1", command)
        print(output, end="")
        assert not (primaries(OLD) and primaries(NEW))
        if not succeeded and command == promote and "promotion was aborted" in output:
            attempt("n1", demote)
        return succeeded

    for text, command, side in [
        ("last WAL record", promote, NEW),
        ("primary to stop", demote, OLD),
        ("the new primary", promote, NEW),
        ("the source's primary", demote, OLD),
    ]:
        until("both sides are ready", lambda line=command: is_ready(line))
        (source,) = primaries(OLD) or [source]
        victim = choose_victim(json.loads(run("n1", "hactl status -o json"))) or source
        print(f"-- {victim} crashes while hactl waits for {text}")
        kill_at("n1", command, text, lambda process, host=victim: hosts.crash(host, spared=process.pid))
        assert not (primaries(OLD) and primaries(NEW))
        run(victim, f"systemctl enable --now {'patroni' if victim in OLD else 'quorate'}")
        until("the cutover is finished", lambda line=command: finish(line), 400)
        load.await_writes()
        load.verify(OLD + NEW)
        assert len(primaries(OLD + NEW)) == len(primaries(side)) == 1


def patroni_kill_leader():
    kill_beside_patroni(lambda status: status["raft"]["leader"])


def patroni_kill_candidate():
    kill_beside_patroni(lambda status: status["clusters"][0].get("primary") or "n1")


def patroni_kill_source():
    kill_beside_patroni(lambda _: None)


def sites_switchover():
    importlib.import_module("sites").switchover()


def sites_inherited_rules():
    importlib.import_module("sites").inherited_rules()


def shared_host():
    importlib.import_module("shared_host").tablespaces()


def sites_faults():
    importlib.import_module("sites").faults()


def main():
    scenario, hanode, hactl, bin_dir = sys.argv[1:]
    if "TEST_HANODE" not in os.environ:
        path = f"{ROOT}/bin:{bin_dir}:{os.environ['PATH']}"
        if scenario.startswith("patroni"):
            peers = subprocess.check_output(["scripts/get-ha-systems.sh"], text=True).strip()
            path += f":{peers}/usr/bin:{peers}/patroni/bin"
        environment = {"PATH": path, "TEST_HANODE": hanode, "TEST_HACTL": hactl}
        environment |= {name: value for name, value in os.environ.items() if name == "ROUNDS"}
        # The namespaces end every process and discard every file. The shell reaps orphans.
        isolate = [
            "timeout",
            "-s",
            "KILL",
            "1500",
            "unshare",
            "--net",
            "--ipc",
            "--pid",
            "--kill-child",
            "--mount-proc",
        ]
        os.execvpe(
            "timeout", [*isolate, "bash", "-c", '"$@"; exit', "-", sys.executable, "-Bu", *sys.argv], environment
        )
    try:
        globals()[scenario]()
    except Exception:
        print(attempt("n1" if (ROOT / "n1").exists() else "pg1", "hactl status || :; hactl history")[1])
        hosts.print_logs()
        raise


if __name__ == "__main__":
    main()
