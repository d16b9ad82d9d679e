// Tests node-postgres and its pool on the given ports: `node-postgres.js rw=6432 pool=6434 auto=6435`.
//
// Checks the driver's features on each port, prints "ready", then runs transactions until standard input closes. No
// transaction may fail, whatever happens to the servers.

const assert = require('node:assert/strict')
const { pipeline } = require('node:stream/promises')
const { Readable } = require('node:stream')
const { Client, Pool } = require('pg')
const Cursor = require('pg-cursor')
const copy = require('pg-copy-streams')

async function connected(port, options = {}) {
  const client = new Client({ port, ...options })
  await client.connect()
  return client
}

async function types(client) {
  const at = new Date(Date.UTC(2024, 1, 29, 12))
  const values = [7, '1099511627776', 1.5, 'zwölf', Buffer.from([0, 255]), true, null, at, [1, 2, null], { a: [1, null] }]
  const as = ['int', 'bigint', 'float', 'text', 'bytea', 'bool', 'text', 'timestamptz', 'int[]', 'jsonb']
  const text = `SELECT ${as.map((type, i) => `$${i + 1}::${type}`).join(', ')}`
  const { rows } = await client.query({ text, values, rowMode: 'array' })
  assert.deepEqual(rows, [values])
}

async function prepared(client) {
  for (let n = 0; n < 5; n++) {
    const { rows } = await client.query({ name: 'next', text: 'SELECT $1::int + 1 AS n', values: [n] })
    assert.deepEqual(rows, [{ n: n + 1 }])
  }
  // A statement that failed to prepare can be prepared again under the same name.
  const broken = { name: 'broken', text: 'SELECT * FROM node_later' }
  await assert.rejects(client.query(broken), { code: '42P01' })
  await client.query('BEGIN; CREATE TABLE node_later (n int)')
  assert.deepEqual((await client.query(broken)).rows, [])
  await client.query('ROLLBACK')
}

async function transactions(client, table) {
  const insert = `INSERT INTO ${table} VALUES ($1, $2)`
  await client.query(insert, [1, 'one'])
  await assert.rejects(client.query(insert, [1, 'again']), { code: '23505', constraint: `${table}_pkey` })
  await client.query('BEGIN')
  await client.query(insert, [2, 'two'])
  await client.query('SAVEPOINT here')
  await assert.rejects(client.query('SELECT 1 / 0'), { code: '22012' })
  await client.query('ROLLBACK TO here')
  await client.query('COMMIT')
  const { rows } = await client.query({ text: `SELECT n FROM ${table} ORDER BY n`, rowMode: 'array' })
  assert.deepEqual(rows, [[1], [2]])
  const several = await client.query('SELECT 1 AS a; SELECT 2 AS b')
  assert.deepEqual(several.map((result) => result.rows[0]), [{ a: 1 }, { b: 2 }])
}

async function pipelines(port) {
  const client = await connected(port, { pipeline: true })
  const pending = Array.from({ length: 300 }, (_, n) => {
    const text = n % 50 === 7 ? 'SELECT 1 / $1::int AS n' : 'SELECT 2 * $1::int AS n'
    return client.query({ name: `q${n % 50}`, text, values: [n % 50 === 7 ? 0 : n] })
  })
  const results = await Promise.allSettled(pending)
  results.forEach(({ value, reason }, n) => {
    if (n % 50 === 7) assert.equal(reason.code, '22012')
    else assert.equal(value?.rows[0].n, 2 * n, reason)
  })
  await client.end()
}

async function copies(client, table) {
  const rows = Array.from({ length: 20000 }, (_, n) => `${n + 1000}\tsome text\n`)
  await pipeline(Readable.from(rows), client.query(copy.from(`COPY ${table} FROM STDIN`)))
  let read = ''
  const out = client.query(copy.to(`COPY (SELECT * FROM ${table} WHERE n >= 1000 ORDER BY n) TO STDOUT`))
  for await (const chunk of out) read += chunk
  assert.equal(read, rows.join(''))
  const broken = pipeline(Readable.from(['no row\n']), client.query(copy.from(`COPY ${table} FROM STDIN`)))
  await assert.rejects(broken, { code: '22P02' })
}

async function cursors(client) {
  await client.query('BEGIN')
  const cursor = client.query(new Cursor('SELECT generate_series(1, $1::int) AS n', [950]))
  let read = 0
  for (let rows = await cursor.read(100); rows.length > 0; rows = await cursor.read(100)) read += rows.length
  assert.equal(read, 950)
  await cursor.close()
  await client.query('COMMIT')
  // Close a partially read cursor outside a transaction.
  const left = client.query(new Cursor('SELECT generate_series(1, 1000) AS n'))
  assert.equal((await left.read(10)).length, 10)
  await left.close()
}

async function cancellation(port, client) {
  const withTimeout = await connected(port, { statement_timeout: 50 })
  await assert.rejects(withTimeout.query('SELECT pg_sleep(60)'), { code: '57014' })
  await withTimeout.end()
  const sleeps = client.query('SELECT pg_sleep(60)')
  const cancels = setInterval(() => {
    const { processID, secretKey } = client
    const other = new Client({ port }).connection
    other.on('error', () => {})
    other.connect(port, process.env.PGHOST)
    other.on('connect', () => other.cancel(processID, secretKey))
  }, 200)
  await assert.rejects(sleeps, { code: '57014' })
  clearInterval(cancels)
}

async function notifications(port, client) {
  const listener = await connected(port)
  const notification = new Promise((resolve) => listener.on('notification', resolve))
  await listener.query('LISTEN node_news')
  await client.query("SELECT pg_notify('node_news', 'there is some')")
  assert.equal((await notification).payload, 'there is some')
  await listener.end()
}

async function check(name, port) {
  const table = `node_${name}`
  const client = await connected(port, { application_name: 'checks' })
  await client.query(`CREATE TABLE ${table} (n int PRIMARY KEY, s text)`)
  await types(client)
  await prepared(client)
  await transactions(client, table)
  await pipelines(port)
  await copies(client, table)
  await cursors(client)
  await notifications(port, client)
  await cancellation(port, client)
  await client.end()
}

/** Runs transactions until `state.stopped`, and returns how many were acknowledged. */
async function work(pool, table, workerId, state) {
  let n = 0
  while (!state.stopped) {
    const client = await pool.connect()
    n += 1
    await client.query('BEGIN')
    await client.query({ name: `insert ${table}`, text: `INSERT INTO ${table} VALUES ($1, $2)`, values: [workerId, n] })
    await client.query('COMMIT')
    // Read-your-writes must hold even if another server handles the read.
    const last = `SELECT max(n) AS n FROM ${table} WHERE who = $1`
    assert.deepEqual((await client.query({ name: `last ${table}`, text: last, values: [workerId] })).rows, [{ n }])
    client.release()
  }
  return n
}

async function main() {
  const ports = process.argv.slice(2).map((argument) => argument.split('='))
  for (const [name, port] of ports) await check(name, Number(port))
  const state = { stopped: false }
  const pools = await Promise.all(
    ports.map(async ([name, port]) => {
      const [pool, table] = [new Pool({ port: Number(port), max: 3 }), `node_${name}_work`]
      pool.on('error', (error) => {
        throw error
      })
      await pool.query(`CREATE TABLE ${table} (who int, n int, PRIMARY KEY (who, n))`)
      return { name, table, pool, done: Promise.all([0, 1].map((workerId) => work(pool, table, workerId, state))) }
    }),
  )
  console.log('ready')
  const pending = new Promise((resolve) => process.stdin.on('end', resolve).resume())
  await Promise.race([pending, ...pools.map(({ done }) => done)])
  state.stopped = true
  for (const { name, table, pool, done } of pools) {
    const sum = (await done).reduce((a, b) => a + b)
    const { rows } = await pool.query(`SELECT count(*)::int AS n FROM ${table}`)
    assert.deepEqual(rows, [{ n: sum }], 'the table must have exactly the acknowledged rows')
    await pool.end()
    console.log(`${name}: ${sum} transactions`)
  }
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
