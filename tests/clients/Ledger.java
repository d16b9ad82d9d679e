import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.locks.LockSupport;

/**
 * The ledger's sessions for JDBC: {@code Ledger.java jdbc/rw/transaction=6432 ...}.
 *
 * <p>Runs until it is killed. tests/it/proxy/ledger/clients.rs describes the output.
 */
class Ledger implements Runnable {
  static final String INSERT = "INSERT INTO ledger VALUES (current_setting('ledger.session'), ?) RETURNING n";
  static final String READ = "SELECT zero + ? FROM constants";
  static final double PAUSE_MAX_S = 0.5;

  final String name;
  final String port;
  Connection conn;
  String step;

  Ledger(String name, String port) {
    this.name = name;
    this.port = port;
  }

  static void pause(double maxSeconds) {
    LockSupport.parkNanos((long) (Math.random() * maxSeconds * 1e9));
  }

  static boolean keepsSession(SQLException error) {
    return "40001".equals(error.getSQLState());
  }

  void connect() throws SQLException {
    step = "connect";
    if (conn != null) {
      conn.close();
    }
    String url = "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + port + "/postgres?sslResponseTimeout=60000";
    conn = DriverManager.getConnection(url, System.getenv("PGUSER"), System.getenv("PGPASSWORD"));
    try (Statement statement = conn.createStatement()) {
      statement.execute("SET ledger.session = '" + name + "'");
    }
    conn.setAutoCommit(!name.endsWith("/transaction"));
  }

  int value(String sql, int n) throws SQLException {
    try (PreparedStatement statement = conn.prepareStatement(sql)) {
      statement.setInt(1, n);
      ResultSet rows = statement.executeQuery();
      return rows.next() ? rows.getInt(1) : -1;
    }
  }

  int request(int n) throws SQLException {
    if (!name.endsWith("/transaction")) {
      boolean reads = name.endsWith("/read");
      step = reads ? "read" : "commit";
      return value(reads ? READ : INSERT, n);
    }
    try {
      // The driver sends BEGIN together with the first statement.
      step = "begin";
      int read = value(READ, n);
      step = "insert";
      int inserted = value(INSERT, n);
      // Some faults must find the transaction open.
      pause(PAUSE_MAX_S / 5);
      step = "commit";
      conn.commit();
      return read == inserted ? inserted : -1;
    } catch (SQLException error) {
      if (keepsSession(error)) {
        conn.rollback();
      }
      throw error;
    }
  }

  @Override
  public void run() {
    boolean isConnected = false;
    for (int n = 1; ; n++) {
      pause(PAUSE_MAX_S);
      String result;
      try {
        if (!isConnected) {
          connect();
          isConnected = true;
        }
        result = request(n) == n ? "ok" : "mismatch";
      } catch (SQLException error) {
        result = error.getSQLState() + " " + error.toString().replace('\n', ' ');
        isConnected &= keepsSession(error);
      }
      System.out.print(name + " " + n + " " + step + " " + result + "\n");
    }
  }

  public static void main(String[] sessions) {
    for (String session : sessions) {
      String[] parts = session.split("=");
      new Thread(new Ledger(parts[0], parts[1])).start();
    }
  }
}
