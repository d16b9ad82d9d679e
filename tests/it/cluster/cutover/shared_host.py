"""A member that follows a source, on a host that also runs one of the source's standbys."""

from clients import SqlError, sql, try_sql
from hosts import AS_POSTGRES, ROOT, attempt, run, until
from scenarios import CONFIG, DATA, PG_CTL, STOP, alter_system, promote_with, refused, start_single_server


def create_tablespace(primary, name):
    for host in ("pg1", "n1"):
        run(host, f"{AS_POSTGRES} mkdir -m 700 /var/lib/postgresql/{name}")
    sql(primary, f"CREATE TABLESPACE {name} LOCATION '/var/lib/postgresql/{name}'")


def links():
    return [link.readlink().name for link in (ROOT / "n1/var/lib/quorate/main/pg_tblspc").iterdir()]


def tablespaces():
    start_single_server(["n1"])
    run("pg1", f"echo host replication postgres 10.0.0.11/32 trust >>{CONFIG}/rules; cp {CONFIG}/* {ROOT}/n1{CONFIG}")
    alter_system("SET wal_keep_size = '64MB'")
    create_tablespace("pg1", "early")
    run("n1", f"chown -R postgres {CONFIG}; {AS_POSTGRES} pg_basebackup -RN -c fast -h 10.0.0.1 -D {DATA}")
    run("n1", f"{PG_CTL} -o --port=5433 start; hactl cluster follow --from 10.0.0.1")

    print("-- a tablespace can be dropped")
    assert links() not in ([], ["early"])
    sql("pg1", "DROP TABLESPACE early")
    until("its link is removed", lambda: not links())

    print("-- a new one stops replay until the member is re-cloned")
    create_tablespace("pg1", "late")
    sql("pg1", "CREATE TABLE kept TABLESPACE late AS SELECT 1")
    until("replay stops", lambda: links() or f"files of the server in {DATA}" in attempt("n1", "hactl status")[1])
    assert not links(), "the member shares the standby's files"
    run("n1", "hactl reinit n1 --yes")
    until("the member has the table", lambda: try_sql("n1", "TABLE kept") == ["1"])
    assert links() not in ([], ["late"])

    print("-- the promoted member creates tablespaces only when the source no longer follows it")
    run("n1", "hactl cluster follow --from 10.0.0.1,10.0.0.11:5433")
    refused("n1", promote_with(STOP), "has tablespaces")
    sql("pg1", "DROP TABLE kept")
    sql("pg1", "DROP TABLESPACE late")
    until("the tablespace is gone", lambda: attempt("n1", f"{promote_with(STOP)} --dry-run")[0])
    run("n1", promote_with(STOP))
    run("n1", "hactl restart n1 --in-place --yes")
    try:
        create_tablespace("n1", "shared")
        raise AssertionError("the source's standby replays into the primary's files")
    except SqlError as error:
        assert "Permission denied" in str(error), error
    run("n1", f"{PG_CTL} stop; hactl cluster detach")
    until("they are permitted", lambda: attempt("n1", f"{AS_POSTGRES} test -w quorate/main/pg_tblspc")[0])
    create_tablespace("n1", "own")
