"""The ledger's sessions for psycopg and asyncpg: `ledger.py psycopg/rw/transaction=6432 ...`.

Runs until it is killed. tests/it/proxy/ledger/clients.rs describes the output.
"""

import asyncio
import itertools
import os
import random
import sys

import asyncpg
import psycopg

INSERT = "INSERT INTO ledger VALUES (current_setting('ledger.session'), $1::int) RETURNING n"
READ = "SELECT zero + $1::int FROM constants"
PAUSE_MAX_S = 0.5


class Psycopg:
    async def connect(self, port):
        self.conn = await psycopg.AsyncConnection.connect(port=port, autocommit=True)

    async def value(self, sql, n):
        cursor = await self.conn.execute(sql.replace("$1", "%s"), [n])
        return (await cursor.fetchone())[0]

    async def close(self):
        await self.conn.close()


class Asyncpg:
    async def connect(self, port):
        self.conn = await asyncpg.connect(port=port)

    async def value(self, sql, n):
        return await self.conn.fetchval(sql, n)

    async def close(self):
        self.conn.terminate()


async def run_session(name, port):
    driver_name, _, kind = name.split("/")
    driver = {"psycopg": Psycopg, "asyncpg": Asyncpg}[driver_name]()
    is_connected = False
    for n in itertools.count(1):
        await asyncio.sleep(random.uniform(0, PAUSE_MAX_S))
        step, message = "connect", ""
        try:
            if not is_connected:
                await driver.connect(port)
                is_connected = True
                await driver.conn.execute(f"SET ledger.session = '{name}'")
            if kind == "transaction":
                step = "begin"
                async with driver.conn.transaction():
                    step = "insert"
                    value = await driver.value(INSERT, n)
                    # Some faults must find the transaction open.
                    await asyncio.sleep(random.uniform(0, PAUSE_MAX_S / 5))
                    step = "commit"
            else:
                step, sql = ("read", READ) if kind == "read" else ("commit", INSERT)
                value = await driver.value(sql, n)
            result = "ok" if value == n else "mismatch"
        except Exception as error:
            # asyncpg wraps the error that ends a session.
            result, message = getattr(error.__cause__ or error, "sqlstate", None) or "none", repr(str(error))
            if is_connected and (result != "40001" or step == "connect"):
                await driver.close()
                is_connected = False
        os.write(1, f"{name} {n} {step} {result} {message}\n".encode())


async def main():
    sessions = (argument.split("=") for argument in sys.argv[1:])
    await asyncio.gather(*(run_session(name, int(port)) for name, port in sessions))


asyncio.run(main())
