-- Follows the given roots, and the code that needs no name, to everything that they can run.
-- A row is a relation or a function by `id`, an expression tree or a name by `source`, or a finding.
-- A `planned` tree is only simplified by the planner, and an `inlined` function is only expanded.
-- A row `is_own` if it was reached from an extension's own operator, cast, type or access method.
WITH RECURSIVE members(class, id, extension) AS MATERIALIZED (
  SELECT classid, objid, extname FROM pg_depend JOIN pg_extension e ON e.oid = refobjid
  WHERE refclassid = 'pg_extension'::regclass AND deptype = 'e'
), implicit(class, id, is_own) AS MATERIALIZED (
  SELECT classid, refobjid, (refclassid, refobjid) IN (SELECT class, id FROM members)
    AND (classid::regclass::text = 'pg_amproc' OR (classid, objid) IN (SELECT class, id FROM members))
  FROM pg_depend WHERE refclassid = 'pg_proc'::regclass AND refobjid >= 16384
    AND (classid::regclass::text IN ('pg_am', 'pg_amproc', 'pg_cast', 'pg_conversion', 'pg_operator', 'pg_ts_parser', 'pg_ts_template')
      OR classid = 'pg_type'::regclass AND (SELECT typtype <> 'd' FROM pg_type WHERE oid = objid)
      OR classid = 'pg_proc'::regclass AND objid IN (SELECT aggfnoid::oid FROM pg_aggregate))
), known(id, runs_sql) AS MATERIALIZED (
  SELECT id, extension = ANY ({running_sql}) FROM members
  WHERE class = 'pg_proc'::regclass AND extension = ANY ({extensions})
), trusted(id) AS MATERIALIZED (
  -- C code can do anything through hooks too. Extensions leave many of these volatile by default.
  SELECT id FROM implicit WHERE is_own
    AND (SELECT prolang IN (12, 13) OR provolatile <> 'v' AND oid IN (SELECT id FROM known) FROM pg_proc WHERE oid = id)
), reached(kind, id, source, is_own) AS (
  SELECT 'tree' COLLATE "C", 0::oid, conbin::text COLLATE "C",
    ('pg_type'::regclass::oid, contypid) IN (SELECT class, id FROM members) FROM pg_constraint WHERE contypid > 0
  -- An aggregate has to be named.
  UNION SELECT 'funcid', id, '', is_own FROM implicit WHERE class <> 'pg_proc'::regclass
  -- Built-in functions have no row in pg_depend.
  UNION SELECT 'funcid', oprcode, '', false FROM pg_operator WHERE oid >= 16384 AND oprcode::oid < 16384
  UNION SELECT 'funcid', castfunc, '', false FROM pg_cast WHERE oid::int8 >= 16384 AND castfunc < 16384
  UNION SELECT *, false FROM ({roots}) root
  UNION SELECT part.*, r.is_own FROM reached r, LATERAL (
    SELECT m[1], m[2]::oid, '' FROM regexp_matches(r.source, ':(relid|funcid|aggfnoid|winfnoid) ([0-9]+)', 'g') m
      WHERE r.kind = 'tree'
    UNION ALL SELECT 'notifies', 0, '' WHERE r.kind = 'tree' AND r.source ~ '[{]NOTIFY' OR r.kind = 'name' AND r.source = 'notify'
    UNION ALL SELECT 'volatile', 0, '' WHERE r.kind = 'tree' AND r.source ~ ':hasModifyingCTE true'
    UNION ALL SELECT 'relid', oid, '' FROM pg_class WHERE r.kind = 'name' AND relname = r.source::name
    UNION ALL SELECT 'funcid', oid, '' FROM pg_proc WHERE r.kind = 'name' AND proname = r.source::name
      AND prorettype <> 'trigger'::regtype AND 'internal'::regtype <> ALL (proargtypes)
    UNION ALL SELECT 'tree', 0, ev_action::text FROM pg_rewrite WHERE r.kind = 'relid' AND ev_class = r.id
      AND ev_type = '1' AND oid >= 16384 AND (SELECT relkind = 'v' FROM pg_class WHERE oid = ev_class)
    UNION ALL SELECT 'tree', 0, polqual::text FROM pg_policy WHERE r.kind = 'relid' AND polrelid = r.id
    -- The planner may scan all of pg_inherits, which must not happen for each partition.
    UNION ALL SELECT 'relid', inhrelid, '' FROM pg_inherits
      WHERE r.kind = 'relid' AND (SELECT relhassubclass FROM pg_class WHERE oid = r.id) AND inhparent = r.id
    UNION ALL SELECT 'volatile', 0, '' FROM pg_foreign_table WHERE r.kind = 'relid' AND ftrelid = r.id
    UNION ALL SELECT 'planned', 0, tree FROM (
      SELECT concat(indexprs, indpred) FROM pg_index WHERE indrelid = r.id
      UNION ALL SELECT conbin::text FROM pg_constraint WHERE conrelid = r.id
      UNION ALL SELECT to_jsonb(s) ->> 'stxexprs' FROM pg_statistic_ext s WHERE stxrelid = r.id
      UNION ALL SELECT (SELECT partexprs::text FROM pg_partitioned_table WHERE partrelid = relid) FROM pg_partition_ancestors(r.id)
    ) expression(tree) WHERE r.kind = 'relid' AND tree ~ ':funcid [0-9]{5}'
    -- The planner runs an immutable function of constants. An argument is not constant if only built-in
    -- functions, operators and casts lie between it and a column, and no NULL can replace their result.
    UNION ALL SELECT CASE WHEN m[1] = 'funcid' OR r.source ~ ':constisnull true' THEN 'constant_call' ELSE 'column_call' END, m[2]::oid, ''
      FROM regexp_matches(regexp_replace(r.source,
        ':funcid(?=([^{}]|[{]CONST [^{}]*[}]|[{](FUNCEXPR :funcid|OPEXPR :opno) [0-9]{1,4} |[{](RELABELTYPE|COERCEVIAIO) )*[{]VAR )',
        ':column_call', 'g'), ':(funcid|column_call) ([0-9]+)', 'g') m
      WHERE r.kind = 'planned'
    UNION ALL SELECT part.* FROM pg_proc p, LATERAL (
      SELECT 'funcid', p.oid, '' WHERE r.kind = 'constant_call' AND provolatile = 'i'
      UNION ALL SELECT 'inlined', p.oid, '' WHERE prolang = 14 -- SQL
      UNION ALL SELECT 'planned', 0, proargdefaults::text
    ) part WHERE r.kind IN ('constant_call', 'column_call') AND r.id >= 16384 AND p.oid = r.id
    UNION ALL SELECT part.* FROM pg_proc p JOIN pg_language l ON l.oid = prolang, LATERAL (
      SELECT 'volatile', 0::oid, '' WHERE provolatile = 'v' AND r.kind <> 'inlined' AND NOT (p.oid < 16384
        AND proname IN ('clock_timestamp', 'current_query', 'gen_random_uuid', 'pg_is_in_recovery', 'pg_sleep', 'random',
          'timeofday', 'timezone', 'uuidv4', 'uuidv7'))
      UNION ALL SELECT 'notifies', 0, '' WHERE prosrc = 'pg_notify'
      -- These run a query that a value describes.
      UNION ALL SELECT 'unreadable', 0, '' WHERE p.oid < 16384 AND proname ~ '_to_xml|^ts_(rewrite|stat)$'
      UNION ALL SELECT * FROM (
        SELECT 'tree', 0::oid, concat(proargdefaults, CASE WHEN prosrc = '' THEN to_jsonb(p) ->> 'prosqlbody' END)
        UNION ALL SELECT 'funcid', prosupport, ''
        UNION ALL SELECT 'funcid', unnest(ARRAY[aggtransfn, aggfinalfn, aggcombinefn, aggserialfn, aggdeserialfn,
          aggmtransfn, aggminvtransfn, aggmfinalfn]), '' FROM pg_aggregate WHERE p.prokind = 'a' AND aggfnoid = p.oid
        UNION ALL SELECT 'funcid', b.oid, '' FROM pg_proc b
          WHERE lanname = 'internal' AND p.prokind <> 'a' AND b.oid < 16384 AND b.prosrc = p.prosrc
        -- Every word counts as a name, also in a string or a comment.
        UNION ALL SELECT 'name', 0, unnest(ARRAY[m[1], lower(m[1] COLLATE "C")])
          FROM regexp_matches(prosrc, '(?:[A-Za-z_]|[^[:ascii:]])(?:[A-Za-z0-9_$]|[^[:ascii:]])*', 'g') m
          WHERE lanname IN ('sql', 'plpgsql')
        -- PostgreSQL rejects writes and DO in a function that is not volatile, unless it inlines it.
        UNION ALL SELECT 'volatile', 0, '' WHERE lanname = 'sql' AND prosrc ~* '\m(delete|insert|merge|update)\M'
        -- DDL that finds nothing to do gets no transaction ID.
        UNION ALL SELECT 'funcid', evtfoid, '' FROM pg_event_trigger
          WHERE provolatile = 'v' AND prosrc ~* '\m(alter|comment|create|drop|grant|refresh|reindex|revoke|security)\M'
        -- The query of a held cursor runs during the commit.
        UNION ALL SELECT 'notifies', 0, '' WHERE lanname = 'sql' AND prosrc ~* '\mdeclare\M.*\mhold\M'
        UNION ALL SELECT 'unreadable', 0, '' WHERE lanname NOT IN ('internal', 'sql', 'plpgsql') AND NOT (r.is_own AND lanname = 'c')
          OR prosrc ~* '\mexecute\M' OR provolatile = 'v' AND prosrc ~* '\mdo\M(?!\s+(nothing|update)\M)'
          -- In other encodings, the locale may change the case of a name.
          OR getdatabaseencoding() <> 'UTF8' AND prosrc ~ '[^[:ascii:]]'
          -- Other quotes than around one word matter only if they can be those of a name.
          OR regexp_replace(prosrc, '(?<![&"])"[A-Za-z_]\w*"', '', 'g') ~ '"' AND (prosrc ~ '&"' OR EXISTS (
            SELECT FROM (SELECT proname FROM pg_proc UNION ALL SELECT relname FROM pg_class WHERE relkind NOT IN ('i', 'I'))
              object(name) WHERE name !~ '^[A-Za-z_][A-Za-z0-9_$]*$'))
      ) definition WHERE p.oid >= 16384 AND p.oid NOT IN (SELECT id FROM known WHERE NOT runs_sql)
    ) part WHERE r.kind IN ('funcid', 'aggfnoid', 'winfnoid', 'inlined') AND r.id NOT IN (SELECT id FROM trusted) AND p.oid = r.id
  ) part(kind, id, source)
)
SELECT FROM reached WHERE kind IN ('unreadable', '{finding}')
