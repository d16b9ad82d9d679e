-- The objects that the generated programs use. The superuser recreates them before every run.

DROP SCHEMA IF EXISTS public, tenant_a, tenant_b, restricted CASCADE;
DO $$
DECLARE
    name text;
BEGIN
    FOR name IN SELECT rolname FROM pg_roles WHERE rolname ~ '^(guest|reader)' LOOP
        EXECUTE format('DROP OWNED BY %1$I; DROP ROLE %1$I', name);
    END LOOP;
END $$;

CREATE ROLE reader ROLE app;
REVOKE CONNECT ON DATABASE postgres FROM PUBLIC;
GRANT CONNECT ON DATABASE postgres TO app;

CREATE SCHEMA restricted AUTHORIZATION reader;
CREATE TABLE restricted.secrets AS SELECT 'for readers' AS secret;
ALTER TABLE restricted.secrets OWNER TO reader;
ALTER ROLE app NOINHERIT;

CREATE SCHEMA public AUTHORIZATION app;
CREATE SCHEMA tenant_a AUTHORIZATION app;
CREATE SCHEMA tenant_b AUTHORIZATION app;
SET ROLE app;

CREATE TABLE items (client int, n int);
INSERT INTO items SELECT 0, generate_series(1, 5);
-- Each client updates only its own row, so no update waits for another client.
CREATE TABLE counters AS SELECT generate_series(0, 9) AS client, 0 AS n;
-- Only clients that disconnect before they commit write here.
CREATE TABLE abandoned (n int);
CREATE TABLE shape (v date, n int);
INSERT INTO shape VALUES ('2026-01-02', 1);
CREATE TABLE shadowed AS SELECT 'permanent' AS kind;
CREATE TABLE lock_target ();
CREATE UNLOGGED TABLE unlogged AS SELECT 1 AS n;
CREATE SEQUENCE numbers;
CREATE TABLE numbered (id int DEFAULT nextval('numbers'));

-- The same names with other types and columns, for search_path.
CREATE TYPE tenant_a.state AS ENUM ('new', 'done');
CREATE TYPE tenant_b.state AS ENUM ('done', 'new');
CREATE TABLE tenant_a.orders AS SELECT 'new'::tenant_a.state AS state, 'a' AS tenant;
CREATE TABLE tenant_b.orders AS SELECT 'new'::tenant_b.state AS state, 'b' AS tenant, 1 AS extra;
CREATE TABLE orders AS SELECT 'new' AS state, 'public' AS tenant;

CREATE TABLE documents AS SELECT unnest('{a,b,c}'::text[]) AS tenant;
ALTER TABLE documents ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY own ON documents USING (tenant = current_setting('app.tenant', true));

CREATE TABLE copied (n int);
CREATE TABLE rejecting (n int);
-- The delay lets the client's data and its second Sync pass the proxy before the error does.
CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM pg_sleep(0.01); RAISE 'rejected'; END $$;
CREATE TRIGGER reject BEFORE INSERT ON rejecting EXECUTE FUNCTION reject();

-- Side effects that the text of a statement does not show.
CREATE TABLE effects (effect text, argument text);
CREATE FUNCTION apply_effect() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    CASE NEW.effect
    WHEN 'tenant' THEN PERFORM set_config('app.tenant', NEW.argument, false);
    WHEN 'memory' THEN EXECUTE format('SET work_mem = %L', NEW.argument);
    WHEN 'zone' THEN SET TimeZone = 'Asia/Kolkata';
    WHEN 'role' THEN SET ROLE reader;
    WHEN 'table' THEN CREATE TEMP TABLE mine AS SELECT NEW.argument AS owner;
    WHEN 'mutex' THEN RAISE NOTICE 'locked: %', pg_try_advisory_lock(NEW.argument::int);
    WHEN 'channel' THEN LISTEN news;
    WHEN 'number' THEN PERFORM nextval('public.numbers');
    WHEN 'plan' THEN
        BEGIN
            EXECUTE 'PREPARE by_trigger AS SELECT 1';
        EXCEPTION WHEN duplicate_prepared_statement THEN
            NULL;
        END;
    END CASE;
    RETURN NULL;
END $$;
CREATE TRIGGER apply BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION apply_effect();
CREATE FUNCTION enter(tenant text) RETURNS text LANGUAGE sql
    AS $$ SELECT set_config('app.tenant', tenant, false) $$;
CREATE VIEW enters_b AS SELECT set_config('app.tenant', 'b', false) AS tenant;
CREATE VIEW raises_memory AS SELECT set_config('work_mem', '9MB', false) AS memory;
CREATE VIEW takes_mutex AS SELECT pg_try_advisory_lock(1) AS locked;
CREATE VIEW tries_mutex AS SELECT pg_try_advisory_xact_lock(2) AS locked;
CREATE VIEW sets_seed AS SELECT setseed(0.5)::text AS seeded;
CREATE VIEW takes_number AS SELECT nextval('numbers') AS n;
CREATE VIEW number_state AS SELECT last_value, is_called FROM numbers;
CREATE VIEW sleeps AS SELECT pg_sleep(3600)::text AS slept;
CREATE TABLE defaults_to_c (tenant text DEFAULT set_config('app.tenant', 'c', false));
CREATE TABLE checked (tenant text CHECK (set_config('app.tenant', tenant, false) <> 'c'));

-- Settings whose names appear nowhere.
CREATE FUNCTION remember(key text, value text) RETURNS text LANGUAGE sql
    AS $$ SELECT set_config('kept.' || key, value, false) $$;
CREATE FUNCTION recall(key text) RETURNS text LANGUAGE sql AS $$ SELECT current_setting('kept.' || key, true) $$;
CREATE TABLE remembered (key text, value text);
CREATE FUNCTION remember_row() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN EXECUTE format('SET kept.%I = %L', NEW.key, NEW.value); RETURN NULL; END $$;
CREATE TRIGGER remember BEFORE INSERT ON remembered FOR EACH ROW EXECUTE FUNCTION remember_row();

CREATE FUNCTION lastval_or_null() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    RETURN lastval();
EXCEPTION WHEN object_not_in_prerequisite_state THEN
    RETURN NULL;
END $$;

SELECT setseed(0.5);
CREATE TABLE seeded AS SELECT random() AS value FROM generate_series(1, 200);

GRANT USAGE ON SCHEMA public, tenant_a, tenant_b TO PUBLIC;
GRANT ALL ON ALL TABLES IN SCHEMA public, tenant_a, tenant_b TO PUBLIC;
GRANT ALL ON numbers TO PUBLIC;
RESET ROLE;
