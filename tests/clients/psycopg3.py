"""psycopg 3 with its pool, on the given ports: `psycopg3.py rw=6432 pool=6434 auto=6435`.

Checks the driver's features on each port, prints "ready", then runs transactions until standard input
closes. No transaction may fail, whatever happens to the servers.
"""

import datetime
import decimal
import sys
import threading
import uuid

import psycopg
from psycopg import errors
from psycopg.types.json import Jsonb
from psycopg_pool import ConnectionPool


def assert_raises(error, action):
    try:
        action()
    except error:
        return
    raise AssertionError(f"{error.__name__} was not raised")


def types(conn):
    utc = datetime.UTC
    values = [
        7,
        2**40,
        1.5,
        decimal.Decimal("12.50"),
        "zwölf",
        b"\0\xff",
        True,
        None,
        datetime.date(2024, 2, 29),
        datetime.datetime(2024, 2, 29, 12, tzinfo=utc),
        datetime.timedelta(hours=3),
        uuid.UUID(int=7),
        [1, 2, None],
        Jsonb({"a": [1, None]}),
    ]
    expected = [value.obj if isinstance(value, Jsonb) else value for value in values]
    query = "SELECT " + ", ".join(["%s"] * len(values))
    for binary in (False, True):
        row = conn.cursor(binary=binary).execute(query, values).fetchone()
        assert list(row) == expected, row


def prepared(conn, port):
    # The driver automatically prepares a statement on its sixth execution.
    for n in range(12):
        assert conn.execute("SELECT %s::int + 1", [n]).fetchone() == (n + 1,)
    known = "SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE '%::int + 1'"
    assert conn.execute(known).fetchone() == (1,)
    conn.commit()
    # It deallocates the oldest statement when its cache is full.
    with psycopg.connect(port=port, prepare_threshold=0, autocommit=True) as eager:
        eager.prepared_max = 2
        for n in list(range(6)) * 3:
            assert eager.execute(f"SELECT {n} + %s::int", [n]).fetchone() == (2 * n,)


def transactions(conn, table):
    insert = f"INSERT INTO {table} VALUES (%s, %s)"
    conn.execute(insert, [1, "one"])
    conn.commit()
    assert_raises(errors.UniqueViolation, lambda: conn.execute(insert, [1, "again"]))
    assert_raises(errors.InFailedSqlTransaction, lambda: conn.execute("SELECT 1"))
    conn.rollback()
    with conn.transaction():
        conn.execute(insert, [2, "two"])
        with conn.transaction(force_rollback=True):
            conn.execute(insert, [3, "three"])
    conn.commit()
    assert conn.execute(f"SELECT n FROM {table} ORDER BY n").fetchall() == [(1,), (2,)]
    conn.commit()
    conn.read_only = True
    assert conn.execute(f"SELECT count(*) FROM {table}").fetchone() == (2,)
    assert_raises(errors.ReadOnlySqlTransaction, lambda: conn.execute(insert, [4, "four"]))
    conn.rollback()
    conn.read_only = None


def pipelines(conn, table):
    with conn.pipeline() as pipeline:
        cursors = [conn.execute("SELECT %s::int * 2", [n]) for n in range(300)]
        pipeline.sync()
        assert [cursor.fetchone()[0] for cursor in cursors] == [2 * n for n in range(300)]
    conn.commit()

    def broken():
        with conn.pipeline():
            conn.execute("SELECT 1")
            conn.execute("SELECT 1 / 0")
            conn.execute("SELECT 2")

    assert_raises(errors.DivisionByZero, broken)
    conn.rollback()
    with conn.cursor() as cursor:
        rows = [(n, str(n)) for n in range(100, 600)]
        cursor.executemany(f"INSERT INTO {table} VALUES (%s, %s) RETURNING n", rows, returning=True)
        returned = [cursor.fetchone()[0]]
        while cursor.nextset():
            returned.append(cursor.fetchone()[0])
    assert returned == [n for n, _ in rows]
    conn.commit()


def copies(conn, table):
    rows = [(n, "some text") for n in range(1000, 21000)]
    with conn.cursor() as cursor:
        for binary in ("", "(FORMAT binary)"):
            with cursor.copy(f"COPY {table} FROM STDIN {binary}") as copy:
                if binary:
                    copy.set_types(["int4", "text"])
                for row in rows:
                    copy.write_row(row)
            with cursor.copy(f"COPY (SELECT * FROM {table} WHERE n >= 1000 ORDER BY n) TO STDOUT {binary}") as copy:
                copy.set_types(["int4", "text"])
                assert list(copy.rows()) == rows
            conn.rollback()

        def aborted_copy():
            with cursor.copy(f"COPY {table} FROM STDIN") as copy:
                copy.write_row((0, "zero"))
                raise KeyError

        assert_raises(KeyError, aborted_copy)
        conn.rollback()
        assert conn.execute(f"SELECT count(*) FROM {table} WHERE n = 0").fetchone() == (0,)
        conn.commit()


def results(conn):
    with conn.cursor(name="slices") as cursor:
        cursor.itersize = 100
        cursor.execute("SELECT generate_series(1, 950)")
        assert sum(1 for _ in cursor) == 950
    conn.commit()
    with conn.cursor() as cursor:
        assert sum(n for (n,) in cursor.stream("SELECT generate_series(1, 5000)")) == 12502500
    conn.commit()


def cancellation(conn):
    timer = threading.Timer(0.3, conn.cancel_safe)
    timer.start()
    assert_raises(errors.QueryCanceled, lambda: conn.execute("SELECT pg_sleep(60)"))
    timer.join()
    conn.rollback()
    conn.execute("SET LOCAL statement_timeout = 50")
    assert_raises(errors.QueryCanceled, lambda: conn.execute("SELECT pg_sleep(60)"))
    conn.rollback()
    assert conn.execute("SELECT 1").fetchone() == (1,)
    conn.commit()


def notifications(port):
    with (
        psycopg.connect(port=port, autocommit=True) as listener,
        psycopg.connect(port=port, autocommit=True) as notifier,
    ):
        listener.execute("LISTEN news")
        notifier.execute("SELECT pg_notify('news', 'there is some')")
        payloads = [notice.payload for notice in listener.notifies(timeout=20, stop_after=1)]
        assert payloads == ["there is some"], payloads


def check(name, port):
    table = f"python_{name}"
    options = "-c search_path=public -c statement_timeout=30000"
    with psycopg.connect(port=port, options=options, application_name="checks") as conn:
        assert conn.execute("SHOW statement_timeout").fetchone() == ("30s",)
        assert conn.execute("SHOW application_name").fetchone() == ("checks",)
        conn.execute(f"CREATE TABLE {table} (n int PRIMARY KEY, s text)")
        conn.commit()
        types(conn)
        prepared(conn, port)
        transactions(conn, table)
        pipelines(conn, table)
        copies(conn, table)
        results(conn)
        cancellation(conn)
    notifications(port)


def work(name, pool, worker_id, stopped, done):
    n = 0
    while not stopped.is_set():
        with pool.connection() as conn:
            n += 1
            with conn.transaction():
                conn.execute(f"INSERT INTO python_{name}_work VALUES (%s, %s)", [worker_id, n])
            # Read-your-writes must hold even if another server handles the read.
            last = conn.execute(f"SELECT max(n) FROM python_{name}_work WHERE who = %s", [worker_id]).fetchone()
            assert last == (n,), (last, n)
    done.append(n)


def main():
    ports = {name: int(port) for name, port in (argument.split("=") for argument in sys.argv[1:])}
    for name, port in ports.items():
        check(name, port)
    stopped, pools, threads = threading.Event(), [], []
    for name, port in ports.items():
        pool = ConnectionPool(kwargs={"port": port}, min_size=3, open=True)
        with pool.connection() as conn:
            conn.execute(f"CREATE TABLE python_{name}_work (who int, n int, PRIMARY KEY (who, n))")
        done = []
        workers = [threading.Thread(target=work, args=(name, pool, worker_id, stopped, done)) for worker_id in range(2)]
        for worker in workers:
            worker.start()
        pools.append((name, pool, done))
        threads += workers
    print("ready", flush=True)
    sys.stdin.read()
    stopped.set()
    for thread in threads:
        thread.join()
    for name, pool, done in pools:
        with pool.connection() as conn:
            rows = conn.execute(f"SELECT count(*) FROM python_{name}_work").fetchone()
        assert len(done) == 2 and rows == (sum(done),), f"{name}: acknowledged {done}, but found {rows} rows"
        pool.close()
        print(f"{name}: {sum(done)} transactions", flush=True)


main()
