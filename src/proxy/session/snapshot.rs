//! Captures a session's state (settings, role, prepared statements, `LISTEN` channels) and restores
//! it on another server.
//!
//! The state query schema-qualifies every name. It runs as a named prepared statement, so that the
//! client's unnamed statement survives.

mod new_version;

use std::collections::BTreeSet;

use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::{frontend, target};
use quorate_pgwire::quote;
use quorate_pgwire::sql::split_cstring;

use crate::recovery::DeliveryMark;
use crate::session::described_types::DescribedTypes;
use crate::session::statements::ParsedStatements;
use crate::sql::prepared;
use crate::sql::session_tracker::SessionTracker;
use crate::sql::statement_effects::StatementEffect;

pub(crate) use new_version::{describe_and_sync, result_types, unrestorable};

/// The type OIDs of a statement's result columns.
pub(crate) type ResultTypes = Vec<u32>;
/// A statement prepared through the extended protocol: name, text and parameter type OIDs.
type ParsedStatement = (String, String, Vec<u32>);

/// Name of the prepared statement and portal with which the proxy queries a session's state.
const STATEMENT_NAME: &str = "quorate_proxy";

/// The settings that belong to one transaction and not to the session.
pub(crate) const TRANSACTION_SETTINGS: [&str; 3] =
    ["transaction_isolation", "transaction_read_only", "transaction_deferrable"];

/// Undoes the settings of a login trigger on a new connection, because the session may have reset them.
/// `RESET ALL` would also clear custom settings that were not captured.
pub(crate) const RESET_LOGIN_SETTINGS: &str = "\
SELECT pg_catalog.set_config(name, NULL, false) FROM pg_catalog.pg_show_all_settings() \
  WHERE source OPERATOR(pg_catalog.=) 'session' AND context OPERATOR(pg_catalog.=) 'user' \
  AND name OPERATOR(pg_catalog.!~) '^transaction_(isolation|read_only|deferrable)$'";

/// SQL condition: the text `v` would differ after a trip to the client and back. Shift JIS, for
/// example, turns a yen sign into a backslash.
pub(crate) const IS_ALTERED: &str = "v OPERATOR(pg_catalog.<>) pg_catalog.convert_from(\
    pg_catalog.convert_to(v, pg_catalog.current_setting('client_encoding')), \
    pg_catalog.current_setting('client_encoding'))";
pub(crate) const ALTERED_REASON: &str = "its client_encoding would alter its session state";

/// Query that captures a session's state for migration. Its first column is a row kind that
/// [`SessionSnapshot::from_rows`] must understand.
const STATE_QUERY: &str = "\
SELECT 'setting', name, setting, '' FROM pg_catalog.pg_show_all_settings() \
  WHERE source OPERATOR(pg_catalog.=) 'session' \
UNION ALL SELECT 'encoding', pg_catalog.current_setting('client_encoding'), '', '' \
UNION ALL SELECT 'role', pg_catalog.current_setting('role'), \
  SESSION_USER::pg_catalog.text, '' \
UNION ALL SELECT CASE WHEN from_sql THEN 'sql' ELSE 'statement' END, name, statement, \
  pg_catalog.array_to_string(parameter_types::pg_catalog.oid[], ' ') \
  FROM pg_catalog.pg_prepared_statements WHERE name OPERATOR(pg_catalog.<>) 'quorate_proxy' \
UNION ALL SELECT 'login_trigger', '', '', '' FROM pg_catalog.pg_event_trigger \
  WHERE evtevent OPERATOR(pg_catalog.=) 'login' \
UNION ALL SELECT 'channel', c, '', '' FROM pg_catalog.pg_listening_channels() c \
UNION ALL (SELECT 'pin', 'it has the temporary ' OPERATOR(pg_catalog.||) \
  pg_catalog.pg_describe_object(classid, objid, 0), '', '' FROM pg_catalog.pg_depend \
  WHERE refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass \
  AND refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() LIMIT 1) \
UNION ALL SELECT 'pin', 'it has the cursor ' OPERATOR(pg_catalog.||) name, '', '' \
  FROM pg_catalog.pg_cursors WHERE is_holdable \
UNION ALL SELECT 'pin', 'it holds an advisory lock', '', '' FROM pg_catalog.pg_lock_status() \
  WHERE locktype OPERATOR(pg_catalog.=) 'advisory' \
  AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()";

/// The notice of [`DBLINK_CHECK`], and the reason why its session cannot migrate.
pub(crate) const DBLINK_REASON: &str = "it has a dblink connection";

/// Raises a notice if the session has a dblink connection. The unnamed one is not listed. An empty
/// command finds it, and does nothing there.
const DBLINK_CHECK: &str = "\
DO $$DECLARE home pg_catalog.text; has_named pg_catalog.bool; BEGIN \
  SET LOCAL exit_on_error = off; \
  SELECT extnamespace::pg_catalog.regnamespace INTO STRICT home FROM pg_catalog.pg_extension \
    WHERE extname OPERATOR(pg_catalog.=) 'dblink'; \
  EXECUTE pg_catalog.format('SELECT %s.dblink_get_connections() IS NOT NULL', home) INTO has_named; \
  IF NOT has_named THEN \
    EXECUTE pg_catalog.format('SELECT %s.dblink_exec(%L::pg_catalog.text, false)', home, ''); \
  END IF; \
  RAISE INFO 'it has a dblink connection'; \
EXCEPTION WHEN no_data_found OR connection_does_not_exist OR insufficient_privilege THEN NULL; END$$";

/// Builds the protocol messages that query a session's state, including its custom settings.
pub(crate) fn query_messages(tracker: &SessionTracker, takes_mark: bool) -> Vec<u8> {
    let mut sql = STATE_QUERY.to_owned();
    for name in tracker.names.iter().map(|name| quote::literal(name)) {
        let value = format!("pg_catalog.current_setting({name}, true)");
        sql.push_str(&format!(" UNION ALL SELECT 'setting', {name}, {value}, ''"));
    }
    sql = format!(
        "SELECT CASE WHEN {IS_ALTERED} THEN 'altered' ELSE k END, n, v, t FROM ({sql}) s(k, n, v, t)"
    );
    if takes_mark {
        sql.push_str(&format!(" UNION ALL SELECT 'mark', {}, '', ''", DeliveryMark::EXPRESSION));
    }
    [
        execute_messages(&sql),
        if tracker.names.checks_dblink { execute_messages(DBLINK_CHECK) } else { Vec::new() },
        if takes_mark { Vec::new() } else { tracker.last_statement.messages() },
        message(frontend::SYNC, b""),
    ]
    .concat()
}

/// Returns the messages that run a statement and close it, without a Sync.
fn execute_messages(sql: &str) -> Vec<u8> {
    let parse = [STATEMENT_NAME.as_bytes(), b"\0", sql.as_bytes(), b"\0\0\0"].concat();
    // Portal and statement names, with no formats or parameters.
    let bind =
        [STATEMENT_NAME.as_bytes(), b"\0", STATEMENT_NAME.as_bytes(), b"\0\0\0\0\0\0\0"].concat();
    let execute = [STATEMENT_NAME.as_bytes(), b"\0\0\0\0\0"].concat();
    let close =
        |kind: u8| message(frontend::CLOSE, &[&[kind], STATEMENT_NAME.as_bytes(), b"\0"].concat());
    [
        message(frontend::PARSE, &parse),
        message(frontend::BIND, &bind),
        message(frontend::EXECUTE, &execute),
        close(target::PORTAL),
        close(target::STATEMENT),
    ]
    .concat()
}

/// Session state that must be restored when the session migrates.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct SessionSnapshot {
    settings: Vec<(String, String)>,
    role: Option<String>,
    has_login_trigger: bool,
    /// The SQL `PREPARE` statements, each after the name that it defines.
    sql: Vec<(String, String)>,
    statements: Vec<ParsedStatement>,
    channels: Vec<String>,
    pub(super) was_asked_for_mark: bool,
    pub(super) delivery_mark: Option<DeliveryMark>,
    /// Reason why the state cannot be restored on another server.
    pub(crate) pin_reason: Option<String>,
}

impl SessionSnapshot {
    /// Parses the result of the state query. `user` is the login user.
    pub(crate) fn from_rows(rows: &[Vec<Option<Vec<u8>>>], user: &str) -> Self {
        let mut state = Self::default();
        // Text in another encoding would be quoted incorrectly.
        let encoding = rows.iter().find(|row| row.first() == Some(&Some(b"encoding".to_vec())));
        let encoding = encoding.and_then(|row| row.get(1)?.as_deref());
        let is_ascii = rows.iter().flatten().flatten().all(|text| text.is_ascii());
        if !is_ascii && encoding != Some(b"UTF8") {
            state.pin_reason = Some("its session state contains text that is not UTF-8".to_owned());
            return state;
        }
        for row in rows {
            let text = |i: usize| {
                let value = row.get(i).and_then(Option::as_deref)?;
                Some(String::from_utf8_lossy(value).into_owned())
            };
            let (Some(kind), Some(name)) = (text(0), text(1)) else { continue };
            let value = text(2);
            match (kind.as_str(), value) {
                // Transaction settings end with their transaction. A setting without a value was
                // never set.
                ("setting", Some(value)) if !TRANSACTION_SETTINGS.contains(&name.as_str()) => {
                    state.settings.push((name, value));
                }
                ("role", Some(session)) if session != user => {
                    let reason = "it has changed its SESSION AUTHORIZATION";
                    state.pin_reason = Some(reason.to_owned());
                }
                // Even `none` is restored, because the login may set another role.
                ("role", _) => state.role = Some(name),
                ("sql", Some(text)) => match prepared::extract_statement(&text, &name) {
                    Some(sql) => state.sql.push((name, sql.to_owned())),
                    None => {
                        state.pin_reason = Some(format!(
                            "its prepared statement {name} was created in a multi-statement \
                             query and cannot be extracted: send PREPARE as a separate query"
                        ));
                    }
                },
                ("statement", Some(sql)) => {
                    let types = text(3).unwrap_or_default();
                    let types = types.split_whitespace().filter_map(|t| t.parse().ok());
                    state.statements.push((name, sql, types.collect()));
                }
                ("login_trigger", _) => state.has_login_trigger = true,
                ("channel", _) => state.channels.push(name),
                ("mark", _) => {
                    state.was_asked_for_mark = true;
                    state.delivery_mark = DeliveryMark::parse(name.as_bytes());
                }
                ("altered", _) => state.pin_reason = Some(ALTERED_REASON.to_owned()),
                ("pin", _) => state.pin_reason = Some(name),
                _ => {}
            }
        }
        // All other text is in this encoding.
        state.settings.sort_by_key(|(name, _)| name != "client_encoding");
        state
    }

    /// Tells the tracker which prepared statements exist. A Bind can also run one from SQL `PREPARE`.
    pub(crate) fn update_statements(&self, tracker: &mut SessionTracker) {
        let names: BTreeSet<_> = self.statements.iter().map(|(name, ..)| name.as_bytes()).collect();
        tracker.retain_statements(|name| names.contains(name));
        for (name, sql) in &self.sql {
            let query = prepared::extract_query(sql, name).unwrap_or(sql);
            tracker.add_statement(name.as_bytes(), StatementEffect::from_text(query.as_bytes()));
        }
    }

    /// Returns the names of the statements whose result types the server must be asked for.
    pub(super) fn lacking_types(
        &self,
        described: &DescribedTypes,
        is_upgrade: bool,
    ) -> Vec<String> {
        let parsed = self.statements.iter().map(|(name, ..)| (name, is_upgrade));
        let all = parsed.chain(self.sql.iter().map(|(name, _)| (name, false)));
        all.filter(|(name, needs_all)| described.lacks(name, *needs_all))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(super) fn listens(&self) -> bool {
        !self.channels.is_empty()
    }

    pub(super) fn parse_messages(&self) -> Vec<u8> {
        self.statements.iter().flat_map(parse_message).collect()
    }

    /// Applies `DISCARD ALL` and the changes to prepared statements since the capture. Returns `None`
    /// if the result is unknown, or if a statement is not UTF-8.
    pub(super) fn apply_changes(&mut self, statements: &ParsedStatements) -> Option<()> {
        if statements.has_discarded {
            // A new login would lack the emptied custom settings, and have a trigger's state again.
            if self.has_login_trigger || self.settings.iter().any(|(name, _)| name.contains('.')) {
                return None;
            }
            (self.settings, self.role, self.channels) = (Vec::new(), None, Vec::new());
        }
        if statements.has_deallocated {
            self.sql.clear();
        }
        let string = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        let decode = |(name, source)| {
            let (text, types) = split_cstring(source);
            let types = statements.described.parameter_types(name).unwrap_or(types);
            let types = types.get(2..)?.as_chunks().0.iter().copied().map(u32::from_be_bytes);
            Some((string(name)?, string(text)?, types.collect()))
        };
        self.statements = statements.named().map(decode).collect::<Option<_>>()?;
        Some(())
    }

    /// Returns the messages that restore this state in a new session, and the number of
    /// ReadyForQuery replies to expect.
    pub(crate) fn restore_messages(&self) -> (Vec<u8>, usize) {
        let mut queries = self.setup_queries();
        queries.extend(self.sql.iter().map(|(_, sql)| sql.clone()));
        let mut out: Vec<u8> = queries.iter().flat_map(|sql| query_message(sql)).collect();
        out.extend(self.parse_messages());
        if !self.statements.is_empty() {
            out.extend(message(frontend::SYNC, b""));
        }
        (out, queries.len() + usize::from(!self.statements.is_empty()))
    }

    /// Returns the queries that restore everything but the prepared statements.
    fn setup_queries(&self) -> Vec<String> {
        let set = |name: &str, value: &str| {
            format!(
                "SELECT pg_catalog.set_config({}, {}, false)",
                quote::literal(name),
                quote::literal(value)
            )
        };
        let channels = self.channels.iter().map(|c| format!("LISTEN {}", quote::identifier(c)));
        let reset = self.has_login_trigger.then(|| RESET_LOGIN_SETTINGS.to_owned()).into_iter();
        let settings = reset.chain(self.settings.iter().map(|(name, value)| set(name, value)));
        // The role comes after the settings, which it may lack the privilege to set, and before the
        // statements, which may need it.
        settings.chain(channels).chain(self.role.iter().map(|role| set("role", role))).collect()
    }
}

fn query_message(sql: &str) -> Vec<u8> {
    message(frontend::QUERY, &[sql.as_bytes(), b"\0"].concat())
}

fn parse_message((name, sql, types): &ParsedStatement) -> Vec<u8> {
    let count = (types.len() as u16).to_be_bytes();
    let types: Vec<u8> = types.iter().flat_map(|t| t.to_be_bytes()).collect();
    let parse = [name.as_bytes(), b"\0", sql.as_bytes(), b"\0", &count, &types].concat();
    message(frontend::PARSE, &parse)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(columns: [&str; 4]) -> Vec<Option<Vec<u8>>> {
        columns.iter().map(|c| Some(c.as_bytes().to_vec())).collect()
    }

    #[test]
    fn state_is_parsed_and_restored() {
        let rows = [
            row(["setting", "work_mem", "65536", ""]),
            row(["setting", "transaction_isolation", "serializable", ""]),
            row(["role", "none", "app", ""]),
            row(["statement", "s1", "SELECT $1", "23 25"]),
            row(["channel", "a\"b", "", ""]),
        ];
        let state = SessionSnapshot::from_rows(&rows, "app");
        assert_eq!(state.pin_reason, None);
        let (messages, ready_count) = state.restore_messages();
        let text = String::from_utf8_lossy(&messages);
        assert_eq!(ready_count, 4);
        assert!(text.contains("LISTEN \"a\"\"b\"") && text.contains("E'work_mem', E'65536'"));
        assert!(text.contains("s1\0SELECT $1\0\0\x02\0\0\0\x17\0\0\0\x19"), "{text:?}");
        assert!(text.contains("E'role', E'none'") && !text.contains("isolation"));
        assert_eq!(SessionSnapshot::default().restore_messages(), (Vec::new(), 0));
    }

    #[test]
    fn unmovable_state_has_a_pin_reason() {
        let pin = |row| SessionSnapshot::from_rows(&[row], "app").pin_reason;
        assert!(pin(row(["role", "none", "other", ""])).is_some());
        assert_eq!(pin(row(["pin", "it has a table", "", ""])).as_deref(), Some("it has a table"));
        assert_eq!(pin(row(["role", "reader", "app", ""])), None);
        let twice = "PREPARE x AS SELECT 1; DEALLOCATE x; PREPARE x AS SELECT 2";
        assert!(
            pin(row(["sql", "x", twice, ""])).is_some_and(|reason| reason.contains("statement x"))
        );
        let [latin, utf8] = ["LATIN1", "UTF8"].map(|name| {
            let rows = [row(["encoding", name, "", ""]), row(["statement", "s", "SELECT 'ä'", ""])];
            SessionSnapshot::from_rows(&rows, "app").pin_reason.is_some()
        });
        assert!(latin && !utf8);
    }

    #[test]
    fn literals_escape_quotes_and_backslashes() {
        assert_eq!(quote::literal("a'b\\c"), "E'a''b\\\\c'");
    }
}
