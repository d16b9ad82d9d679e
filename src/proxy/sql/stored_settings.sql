rel AS (SELECT oid, relname FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f')),
part(class, id, key, tree) AS (
  SELECT 'pg_proc'::regclass, oid, 'f' || proname,
    concat(proargdefaults, CASE WHEN prosrc = '' THEN to_jsonb(p) ->> 'prosqlbody' END)
    FROM pg_proc p WHERE oid >= 16384
  UNION ALL SELECT 'pg_class', oid, 'r' || relname, NULL FROM rel
  UNION ALL SELECT 'pg_class', indexrelid, 'w' || relname, NULL
    FROM pg_index JOIN rel r ON r.oid = indrelid WHERE indexprs IS NOT NULL OR indpred IS NOT NULL
  UNION ALL SELECT 'pg_rewrite', w.oid, CASE ev_type WHEN '1' THEN 'r' ELSE 'w' END || relname, concat(ev_qual, ev_action)
    FROM pg_rewrite w JOIN rel r ON r.oid = ev_class
  UNION ALL SELECT 'pg_policy', p.oid, 'r' || relname, concat(polqual, polwithcheck)
    FROM pg_policy p JOIN rel r ON r.oid = polrelid
  UNION ALL SELECT 'pg_trigger', t.oid, 'w' || relname, tgqual::text
    FROM pg_trigger t JOIN rel r ON r.oid = tgrelid WHERE tgfoid >= 16384
  UNION ALL SELECT 'pg_attrdef', d.oid, 'w' || relname, adbin::text FROM pg_attrdef d JOIN rel r ON r.oid = adrelid
  UNION ALL SELECT 'pg_constraint', c.oid, coalesce('w' || relname, '*'), conbin::text
    FROM pg_constraint c LEFT JOIN rel r ON r.oid = conrelid
    WHERE c.oid >= 16384 AND contype = 'c'
  UNION ALL SELECT 'pg_type', oid, '*', typdefaultbin::text
    FROM pg_type WHERE oid >= 16384 AND typtype = 'd'
  UNION ALL SELECT classid, objid, '*', NULL FROM pg_depend
    WHERE classid IN ('pg_operator'::regclass, 'pg_cast'::regclass) AND refclassid = 'pg_proc'::regclass
  UNION ALL SELECT 'pg_event_trigger', oid, unnest(CASE evtevent WHEN 'login' THEN '{*}'
      ELSE '{rcreate,ralter,rdrop,rgrant,rrevoke,rcomment}'::text[] END), NULL
    FROM pg_event_trigger
  OFFSET 0
), object(class, id, key, tree) AS (
  SELECT class, id, key, CASE WHEN tree ~ ':funcid ({functions}) ' THEN tree END FROM part
), dependency AS (
  SELECT DISTINCT classid, objid, refclassid, refobjid FROM pg_depend
    WHERE objid >= 16384 AND refclassid IN ('pg_proc'::regclass, 'pg_class'::regclass)
), edge(source, target) AS (
  SELECT a.key, b.key FROM object a JOIN dependency d ON (d.classid, d.objid) = (a.class, a.id)
    JOIN object b ON (b.class, b.id) = (d.refclassid, d.refobjid) WHERE a.key <> b.key
  UNION SELECT CASE a.class WHEN 'pg_proc'::regclass THEN a.key ELSE 'w' || substr(a.key, 2) END, 'w' || relname
    FROM object a JOIN dependency d ON (d.classid, d.objid) = (a.class, a.id) JOIN rel r ON r.oid = refobjid
    WHERE a.class IN ('pg_proc'::regclass, 'pg_rewrite'::regclass)
  UNION SELECT 'w' || a.relname, 'w' || b.relname FROM rel a, rel b, (
      SELECT inhparent, inhrelid FROM pg_inherits
      UNION ALL SELECT confrelid, conrelid FROM pg_constraint
        WHERE confupdtype IN ('c', 'n', 'd') OR confdeltype IN ('c', 'n', 'd')
    ) link(parent, child) WHERE (a.oid, b.oid) = (parent, child)
), found(kind, key, content) AS (
  SELECT CASE WHEN EXISTS (SELECT FROM unnest(proconfig) c WHERE c ~ '^search_path=.' AND c !~* '[$]user')
    THEN 'code with path' ELSE 'code' END, 'f' || proname, prosrc FROM pg_proc WHERE oid >= 16384 AND prolang NOT IN (12, 13)
  UNION ALL SELECT 'code', 'f' || proname, 'set_config(' FROM pg_proc WHERE oid >= 16384 AND prosrc = 'set_config_by_name'
  UNION ALL SELECT 'code', key, refobjid::regclass::text FROM object JOIN dependency ON (classid, objid) = (class, id)
    WHERE refobjid < 16384 AND refclassid = 'pg_class'::regclass
  UNION ALL SELECT 'dynamic', 'f' || proname, pg_get_function_identity_arguments(oid) || ';' || prosrc
    FROM pg_proc WHERE oid >= 16384 AND prolang NOT IN (12, 13) AND prosrc ~* 'exec|query_to_xml'
  UNION ALL SELECT 'library', 'f' || proname, coalesce(extname::text, probin) FROM pg_proc p
    LEFT JOIN pg_depend d ON (classid, objid, deptype) = ('pg_proc'::regclass, p.oid, 'e')
    LEFT JOIN pg_extension e ON e.oid = refobjid WHERE p.oid >= 16384 AND prolang = 13 AND provolatile = 'v'
  UNION ALL SELECT 'clause', 'f' || proname, unnest(proconfig) FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT 'shared type', 'r' || typname, '' FROM ({shared_types}) shared
  UNION ALL SELECT 'tree', key, tree FROM object WHERE tree IS NOT NULL
  UNION ALL SELECT 'edge', source, target FROM edge
)
SELECT kind, encode(convert_to(key, 'SQL_ASCII'), 'hex'), encode(convert_to(content, 'SQL_ASCII'), 'hex') FROM found
