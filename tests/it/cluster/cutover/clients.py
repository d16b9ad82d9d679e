"""Clients that write unique rows, and remember which were acknowledged."""

import ctypes
import itertools
import threading
import time

from hosts import ADDRESSES, until

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexec.restype = ctypes.c_void_p
libpq.PQerrorMessage.restype = libpq.PQgetvalue.restype = ctypes.c_char_p
COMMAND_OK, TUPLES_OK = 1, 2


class SqlError(Exception):
    pass


class Connection:
    def __init__(self, host, port=5432, user="postgres"):
        options = f"host={ADDRESSES[host]} port={port} user={user} password=secret dbname=postgres connect_timeout=30"
        self.handle = ctypes.c_void_p(libpq.PQconnectdb(options.encode()))
        if libpq.PQstatus(self.handle) != 0:
            raise SqlError(libpq.PQerrorMessage(self.handle).decode())

    def __del__(self):
        libpq.PQfinish(self.handle)

    def query(self, text):
        """Returns the first column."""
        result = ctypes.c_void_p(libpq.PQexec(self.handle, text.encode()))
        try:
            if libpq.PQresultStatus(result) not in (COMMAND_OK, TUPLES_OK):
                raise SqlError(libpq.PQerrorMessage(self.handle).decode())
            return [libpq.PQgetvalue(result, row, 0).decode() for row in range(libpq.PQntuples(result))]
        finally:
            libpq.PQclear(result)


def sql(host, text):
    return Connection(host).query(text)


def try_sql(host, text):
    try:
        return sql(host, text)
    except SqlError:
        return None


class Load:
    """Writes through the proxies, and directly to every server that allows it.

    Rows that a second primary acknowledges are missing in the end.
    """

    def __init__(self, proxies, servers):
        self.ids, self.acknowledged, self.errors = itertools.count(), [], []
        self.times = {(host, port): [] for host in proxies for port in (6432, 6434)}
        for target in [*self.times, *((host, 5432) for host in servers)]:
            threading.Thread(target=self.write, args=(target,), daemon=True).start()
        self.await_writes()

    def write(self, target):
        is_proxy, connection = target in self.times, None
        while True:
            try:
                connection = connection or Connection(*target, user="app")
                if is_proxy or connection.query("SHOW transaction_read_only") == ["off"]:
                    row = -next(self.ids) if is_proxy else next(self.ids)
                    connection.query(f"INSERT INTO ledger VALUES ({row})")
                    self.acknowledged.append(row)
                    self.times.get(target, []).append(time.monotonic())
                time.sleep(0.02 if is_proxy else 0.1)
            except SqlError as error:
                connection = None
                self.errors += [(target, str(error))] if is_proxy else []
                time.sleep(0.3)

    def await_writes(self):
        counts = [(times, len(times) + 1) for times in self.times.values()]
        until("all clients of the proxies write", lambda: all(len(times) > count for times, count in counts))

    def measure(self, action):
        """Returns the longest pause of any proxy client during `action`, and requires that none had an error."""
        self.await_writes()
        self.errors.clear()
        starts = [(times, len(times) - 1) for times in self.times.values()]
        action()
        self.await_writes()
        assert not self.errors, self.errors
        return max(b - a for times, start in starts for a, b in itertools.pairwise(times[start:]))

    def verify(self, servers):
        expected = set(map(str, self.acknowledged[:]))
        for host in servers:
            until(f"{host} has all rows", lambda at=host: expected <= set(try_sql(at, "TABLE ledger") or ()))
        print(f"{len(expected)} rows acknowledged, none lost on {', '.join(servers)}")
