import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;

/**
 * Tests the JDBC driver without a proxy: {@code Hosts.java host:port,host:port}.
 *
 * <p>Prints the host that the driver selects as primary, and whether the standby that it selects is in recovery.
 */
class Hosts {
  static String query(String hosts, String type, String sql) throws Exception {
    String url = "jdbc:postgresql://" + hosts + "/postgres?targetServerType=" + type;
    try (Connection connection = DriverManager.getConnection(url, System.getenv("PGUSER"), System.getenv("PGPASSWORD"));
        ResultSet rows = connection.createStatement().executeQuery(sql)) {
      rows.next();
      return rows.getString(1);
    }
  }

  public static void main(String[] arguments) throws Exception {
    System.out.println(query(arguments[0], "primary", "SELECT host(inet_server_addr())"));
    System.out.println(query(arguments[0], "secondary", "SELECT pg_is_in_recovery()"));
  }
}
