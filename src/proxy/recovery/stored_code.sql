-- Follows the given roots, and the code that needs no name, to everything that they can run.
-- A row is a relation or a function by `id`, an expression tree or a name by `source`, or a finding.
WITH RECURSIVE known(id, is_trusted) AS MATERIALIZED (
  SELECT objid, extname <> ALL ({running_sql}) FROM pg_depend JOIN pg_extension e ON e.oid = refobjid
  WHERE classid = 1255 AND deptype = 'e' AND extname = ANY ({extensions})
), expressions(relation, tree) AS NOT MATERIALIZED (
  SELECT ev_class, ev_action::text FROM pg_rewrite WHERE ev_type = '1' AND oid >= 16384
  UNION ALL SELECT polrelid, polqual::text FROM pg_policy
  -- The planner evaluates the constant parts of these. The constraints of domains have relation 0.
  UNION ALL SELECT conrelid, conbin::text FROM pg_constraint WHERE conbin IS NOT NULL
  UNION ALL SELECT indrelid, concat(indexprs, indpred) FROM pg_index WHERE indexprs IS NOT NULL OR indpred IS NOT NULL
  UNION ALL SELECT partrelid, partexprs::text FROM pg_partitioned_table
  UNION ALL SELECT stxrelid, to_jsonb(s) ->> 'stxexprs' FROM pg_statistic_ext s
), reached(kind, id, source) AS (
  SELECT 'tree' COLLATE "C", 0::oid, tree COLLATE "C" FROM expressions WHERE relation = 0
  -- Extensions leave many of the functions behind their own objects volatile by default.
  UNION SELECT 'funcid', refobjid, '' FROM pg_depend d WHERE refclassid = 1255 AND refobjid >= 16384
    AND (classid::regclass::text IN ('pg_am', 'pg_amproc', 'pg_cast', 'pg_conversion', 'pg_operator', 'pg_ts_parser', 'pg_ts_template')
      OR classid = 1247 AND (SELECT typtype <> 'd' FROM pg_type WHERE oid = objid))
    AND (refobjid NOT IN (SELECT id FROM known) OR classid IN (2605, 2617)
      AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (d.classid, d.objid, 'e')))
  -- Built-in functions have no row in pg_depend.
  UNION SELECT 'funcid', oprcode, '' FROM pg_operator WHERE oid >= 16384 AND oprcode::oid < 16384
  UNION SELECT 'funcid', castfunc, '' FROM pg_cast WHERE oid::int8 >= 16384 AND castfunc < 16384
  UNION {roots}
  UNION SELECT part.* FROM reached r, LATERAL (
    SELECT m[1], m[2]::oid, '' FROM regexp_matches(r.source, ':(relid|funcid|aggfnoid|winfnoid) ([0-9]+)', 'g') m
      WHERE r.kind = 'tree'
    UNION ALL SELECT 'notifies', 0, '' WHERE r.kind = 'tree' AND r.source ~ '[{]NOTIFY' OR r.kind = 'name' AND r.source = 'notify'
    -- PostgreSQL does not reject a writing WITH query in a function that it inlines.
    UNION ALL SELECT 'volatile', 0, '' WHERE r.kind = 'tree' AND r.source ~ ':hasModifyingCTE true'
      OR r.kind = 'name' AND r.source IN ('delete', 'insert', 'merge', 'update')
    UNION ALL SELECT 'relid', oid, '' FROM pg_class WHERE r.kind = 'name' AND relname = r.source::name
    UNION ALL SELECT 'funcid', oid, '' FROM pg_proc WHERE r.kind = 'name' AND proname = r.source::name
      AND prorettype <> 'trigger'::regtype AND 'internal'::regtype <> ALL (proargtypes)
    UNION ALL SELECT 'tree', 0, tree FROM expressions WHERE r.kind = 'relid' AND relation = r.id
    UNION ALL SELECT 'relid', inhrelid, '' FROM pg_inherits WHERE r.kind = 'relid' AND inhparent = r.id
    UNION ALL SELECT 'relid', inhparent, '' FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid
      WHERE r.kind = 'relid' AND inhrelid = r.id AND relispartition
    UNION ALL SELECT 'volatile', 0, '' FROM pg_foreign_table WHERE r.kind = 'relid' AND ftrelid = r.id
    UNION ALL SELECT part.* FROM pg_proc p JOIN pg_language l ON l.oid = prolang, LATERAL (
      SELECT 'volatile', 0::oid, '' WHERE provolatile = 'v' AND NOT (p.oid < 16384
        AND proname IN ('clock_timestamp', 'gen_random_uuid', 'pg_is_in_recovery', 'pg_sleep', 'random', 'timeofday'))
      UNION ALL SELECT 'notifies', 0, '' WHERE prosrc = 'pg_notify'
      -- These run a query that a value describes.
      UNION ALL SELECT 'unreadable', 0, '' WHERE p.oid < 16384 AND proname ~ '_to_xml|^ts_(rewrite|stat)$'
      UNION ALL SELECT * FROM (
        SELECT 'tree', 0::oid, concat(proargdefaults, CASE WHEN prosrc = '' THEN to_jsonb(p) ->> 'prosqlbody' END)
        UNION ALL SELECT 'funcid', prosupport, ''
        UNION ALL SELECT 'funcid', unnest(ARRAY[aggtransfn, aggfinalfn, aggcombinefn, aggserialfn, aggdeserialfn,
          aggmtransfn, aggminvtransfn, aggmfinalfn]), '' FROM pg_aggregate WHERE aggfnoid = p.oid
        UNION ALL SELECT 'funcid', b.oid, '' FROM pg_proc b
          WHERE lanname = 'internal' AND p.prokind <> 'a' AND b.oid < 16384 AND b.prosrc = p.prosrc
        -- Every word counts as a name, also in a string or a comment.
        UNION ALL SELECT 'name', 0, unnest(ARRAY[m[1], lower(m[1])])
          FROM regexp_matches(prosrc, '[A-Za-z_][A-Za-z0-9_$]*', 'g') m WHERE lanname IN ('sql', 'plpgsql')
        UNION ALL SELECT 'unreadable', 0, '' WHERE lanname NOT IN ('internal', 'sql', 'plpgsql')
          OR prosrc ~* '\mexecute\M|\mdo\M(?!\s+(nothing|update)\M)|[^[:ascii:]]'
          OR regexp_replace(prosrc, '(?<![&"])"[A-Za-z_]\w*"', '', 'g') ~ '"'
      ) definition WHERE p.oid >= 16384 AND p.oid NOT IN (SELECT id FROM known WHERE is_trusted)
    ) part WHERE r.kind IN ('funcid', 'aggfnoid', 'winfnoid') AND p.oid = r.id
  ) part(kind, id, source)
)
SELECT FROM reached WHERE kind IN ('unreadable', '{finding}')
