import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.io.StringWriter;
import java.math.BigDecimal;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.sql.Types;
import java.time.OffsetDateTime;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import org.postgresql.PGConnection;

/**
 * PostgreSQL's JDBC driver with HikariCP, on the given ports: {@code Jdbc.java rw=6432 pool=6434 auto=6435}.
 *
 * <p>Checks the driver's features on each port, prints "ready", then runs transactions until standard input
 * closes. No transaction may fail, whatever happens to the servers.
 */
class Jdbc {
  interface Action {
    void run() throws Exception;
  }

  static void assertEqual(Object expected, Object actual) {
    if (!expected.equals(actual)) {
      throw new AssertionError("expected " + expected + ", found " + actual);
    }
  }

  static void assertSqlState(String state, Action action) throws Exception {
    try {
      action.run();
    } catch (SQLException error) {
      if (!state.equals(error.getSQLState())) {
        throw error;
      }
      return;
    }
    throw new AssertionError("expected SQLSTATE " + state + ", but the statement succeeded");
  }

  static String url(int port, String params) {
    return "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + port + "/" + System.getenv("PGDATABASE") + params;
  }

  static Connection connect(int port, String params) throws SQLException {
    return DriverManager.getConnection(url(port, params), System.getenv("PGUSER"), System.getenv("PGPASSWORD"));
  }

  static void run(Connection connection, String sql) throws SQLException {
    try (Statement statement = connection.createStatement()) {
      statement.execute(sql);
    }
  }

  static int queryInt(Connection connection, String sql) throws SQLException {
    try (Statement statement = connection.createStatement(); ResultSet rows = statement.executeQuery(sql)) {
      rows.next();
      return rows.getInt(1);
    }
  }

  static void types(Connection connection) throws SQLException {
    OffsetDateTime at = OffsetDateTime.parse("2024-02-29T12:00Z");
    UUID id = new UUID(0, 7);
    String sql = "SELECT ?::int, ?::bigint, ?::numeric, ?::text, ?::bytea, ?::timestamptz, ?::uuid, ?::int[], ?::text";
    try (PreparedStatement statement = connection.prepareStatement(sql)) {
      // Later executions use the binary format.
      for (int n = 0; n < 12; n++) {
        statement.setInt(1, n);
        statement.setLong(2, 1L << 40);
        statement.setBigDecimal(3, new BigDecimal("12.50"));
        statement.setString(4, "zwölf");
        statement.setBytes(5, new byte[] {0, -1});
        statement.setObject(6, at);
        statement.setObject(7, id);
        statement.setArray(8, connection.createArrayOf("int", new Integer[] {1, 2}));
        statement.setNull(9, Types.VARCHAR);
        try (ResultSet row = statement.executeQuery()) {
          row.next();
          assertEqual(n, row.getInt(1));
          assertEqual(1L << 40, row.getLong(2));
          assertEqual(new BigDecimal("12.50"), row.getBigDecimal(3));
          assertEqual("zwölf", row.getString(4));
          assertEqual(true, Arrays.equals(new byte[] {0, -1}, row.getBytes(5)));
          assertEqual(at.toInstant(), row.getObject(6, OffsetDateTime.class).toInstant());
          assertEqual(id, row.getObject(7));
          assertEqual(List.of(1, 2), Arrays.asList((Integer[]) row.getArray(8).getArray()));
          assertEqual(true, row.getString(9) == null);
        }
      }
    }
  }

  static void transactions(Connection connection, String table) throws Exception {
    String insert = "INSERT INTO " + table + " VALUES (1, 'one')";
    run(connection, insert);
    assertSqlState("23505", () -> run(connection, insert));
    connection.setAutoCommit(false);
    run(connection, "INSERT INTO " + table + " VALUES (2, 'two')");
    Savepoint here = connection.setSavepoint();
    assertSqlState("22012", () -> run(connection, "SELECT 1 / 0"));
    assertSqlState("25P02", () -> run(connection, "SELECT 1"));
    connection.rollback(here);
    connection.commit();
    connection.setReadOnly(true);
    assertEqual(2, queryInt(connection, "SELECT count(*) FROM " + table));
    assertSqlState("25006", () -> run(connection, "DELETE FROM " + table));
    connection.rollback();
    connection.setReadOnly(false);
    connection.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
    assertEqual(2, queryInt(connection, "SELECT count(*) FROM " + table));
    connection.commit();
    connection.setTransactionIsolation(Connection.TRANSACTION_READ_COMMITTED);
    connection.setAutoCommit(true);
  }

  static void batches(Connection connection, String table) throws Exception {
    String insert = "INSERT INTO " + table + " VALUES (?, ?)";
    try (PreparedStatement statement = connection.prepareStatement(insert, new String[] {"n"})) {
      for (int batch = 0; batch < 8; batch++) {
        for (int n = 0; n < 100; n++) {
          statement.setInt(1, 100 + 100 * batch + n);
          statement.setString(2, "some text");
          statement.addBatch();
        }
        assertEqual(100, statement.executeBatch().length);
        ResultSet keys = statement.getGeneratedKeys();
        keys.next();
        assertEqual(100 + 100 * batch, keys.getInt(1));
      }
      for (int n : new int[] {0, 100, 900}) {
        statement.setInt(1, n);
        statement.setString(2, "one of them is there");
        statement.addBatch();
      }
      assertSqlState("23505", statement::executeBatch);
    }
    assertEqual(0, queryInt(connection, "SELECT count(*) FROM " + table + " WHERE n IN (0, 900)"));
    connection.setAutoCommit(false);
    try (PreparedStatement statement = connection.prepareStatement("SELECT n FROM " + table + " WHERE n >= 100")) {
      for (int again = 0; again < 7; again++) {
        statement.setFetchSize(50);
        int read = 0;
        try (ResultSet rows = statement.executeQuery()) {
          while (rows.next()) {
            read++;
          }
        }
        assertEqual(800, read);
      }
    }
    connection.commit();
    connection.setAutoCommit(true);
  }

  static void copies(Connection connection, String table) throws Exception {
    StringBuilder rows = new StringBuilder();
    for (int n = 1000; n < 21000; n++) {
      rows.append(n).append("\tsome text\n");
    }
    var copy = connection.unwrap(PGConnection.class).getCopyAPI();
    assertEqual(20000L, copy.copyIn("COPY " + table + " FROM STDIN", new StringReader(rows.toString())));
    StringWriter read = new StringWriter();
    copy.copyOut("COPY (SELECT * FROM " + table + " WHERE n >= 1000 ORDER BY n) TO STDOUT", read);
    assertEqual(rows.toString(), read.toString());
    assertSqlState("22P02", () -> copy.copyIn("COPY " + table + " FROM STDIN", new StringReader("no row\n")));
  }

  static void cancellation(Connection connection) throws Exception {
    try (Statement statement = connection.createStatement()) {
      statement.setQueryTimeout(1);
      assertSqlState("57014", () -> statement.execute("SELECT pg_sleep(60)"));
    }
    assertEqual(true, connection.isValid(5));
    assertEqual(1, queryInt(connection, "SELECT 1"));
  }

  static void check(String name, int port) throws Exception {
    String table = "java_" + name;
    try (Connection connection = connect(port, "?ApplicationName=checks")) {
      run(connection, "CREATE TABLE " + table + " (n int PRIMARY KEY, s text)");
      types(connection);
      transactions(connection, table);
      batches(connection, table);
      copies(connection, table);
      cancellation(connection);
    }
    // Common application settings: rewritten batches, immediate prepare, primary only.
    String params = "?reWriteBatchedInserts=true&prepareThreshold=-1&targetServerType=primary&autosave=always";
    try (Connection connection = connect(port, params)) {
      run(connection, "TRUNCATE " + table);
      batches(connection, table);
    }
  }

  /** Runs transactions until stopped, and returns how many were acknowledged. */
  static int work(HikariDataSource pool, String table, int workerId, AtomicBoolean stopped) throws SQLException {
    int n = 0;
    while (!stopped.get()) {
      try (Connection connection = pool.getConnection()) {
        n++;
        connection.setAutoCommit(false);
        try (PreparedStatement insert = connection.prepareStatement("INSERT INTO " + table + " VALUES (?, ?)")) {
          insert.setInt(1, workerId);
          insert.setInt(2, n);
          insert.executeUpdate();
        }
        connection.commit();
        connection.setAutoCommit(true);
        // Read-your-writes must hold even if another server handles the read.
        try (PreparedStatement last = connection.prepareStatement("SELECT max(n) FROM " + table + " WHERE who = ?")) {
          last.setInt(1, workerId);
          try (ResultSet rows = last.executeQuery()) {
            rows.next();
            assertEqual(n, rows.getInt(1));
          }
        }
      }
    }
    return n;
  }

  public static void main(String[] arguments) throws Exception {
    Map<String, Integer> ports = new LinkedHashMap<>();
    for (String argument : arguments) {
      String[] parts = argument.split("=");
      ports.put(parts[0], Integer.valueOf(parts[1]));
    }
    for (var port : ports.entrySet()) {
      check(port.getKey(), port.getValue());
    }
    AtomicBoolean stopped = new AtomicBoolean();
    ExecutorService threads = Executors.newCachedThreadPool();
    Map<String, HikariDataSource> pools = new LinkedHashMap<>();
    Map<String, List<Future<Integer>>> done = new LinkedHashMap<>();
    for (var port : ports.entrySet()) {
      HikariConfig config = new HikariConfig();
      config.setJdbcUrl(url(port.getValue(), ""));
      config.setUsername(System.getenv("PGUSER"));
      config.setPassword(System.getenv("PGPASSWORD"));
      config.setMaximumPoolSize(3);
      HikariDataSource pool = new HikariDataSource(config);
      String table = "java_" + port.getKey() + "_work";
      try (Connection connection = pool.getConnection()) {
        run(connection, "CREATE TABLE " + table + " (who int, n int, PRIMARY KEY (who, n))");
      }
      List<Future<Integer>> workers = new ArrayList<>();
      for (int worker = 0; worker < 2; worker++) {
        int workerId = worker;
        Callable<Integer> work = () -> work(pool, table, workerId, stopped);
        workers.add(threads.submit(work));
      }
      pools.put(port.getKey(), pool);
      done.put(port.getKey(), workers);
    }
    System.out.println("ready");
    System.in.readAllBytes();
    stopped.set(true);
    for (String name : ports.keySet()) {
      int sum = 0;
      for (Future<Integer> worker : done.get(name)) {
        sum += worker.get();
      }
      try (HikariDataSource pool = pools.get(name); Connection connection = pool.getConnection()) {
        assertEqual(sum, queryInt(connection, "SELECT count(*) FROM java_" + name + "_work"));
      }
      System.out.println(name + ": " + sum + " transactions");
    }
    threads.shutdown();
  }
}
