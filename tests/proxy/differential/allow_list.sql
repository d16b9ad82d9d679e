-- Every way in which a statement reaches bump(), which counts its calls in a setting.
SET ROLE app;

-- These would pin a session whose statement could reach anything.
DROP FUNCTION remember, remember_row CASCADE;

-- It is declared immutable, so that indexes and partition keys accept it.
CREATE FUNCTION bump(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('join_collapse_limit', (current_setting('join_collapse_limit')::int + 1)::text, false);
    RETURN n;
END $$;
CREATE FUNCTION bump_row() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM bump(NEW.n); RETURN NEW; END';
CREATE FUNCTION bump_both(int, int) RETURNS int LANGUAGE sql AS 'SELECT bump($2)';

-- These leave nothing, until a test changes them.
CREATE TABLE plain AS SELECT 1 AS n;
CREATE VIEW plain_view AS TABLE plain;
CREATE FUNCTION plain_function(int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT n FROM plain); END';
CREATE FUNCTION keep_row() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
CREATE TABLE journal (id serial PRIMARY KEY, parent int REFERENCES journal, n int CHECK (n > 0));
CREATE TRIGGER keep BEFORE INSERT ON journal FOR EACH ROW EXECUTE FUNCTION keep_row();
CREATE DOMAIN amount AS int;

CREATE VIEW inner_view AS SELECT bump(n) FROM plain;
CREATE VIEW by_view AS TABLE inner_view;
CREATE TABLE by_trigger AS TABLE plain;
CREATE TRIGGER bump BEFORE UPDATE ON by_trigger FOR EACH ROW EXECUTE FUNCTION bump_row();
CREATE VIEW by_updatable_view AS TABLE by_trigger;
CREATE TABLE by_condition AS TABLE plain;
CREATE TRIGGER bump BEFORE UPDATE ON by_condition FOR EACH ROW WHEN (bump(NEW.n) = 0) EXECUTE FUNCTION keep_row();
CREATE TABLE by_rule AS TABLE plain;
CREATE RULE bump AS ON UPDATE TO by_rule DO ALSO UPDATE by_trigger SET n = 1;
CREATE TABLE by_policy AS TABLE plain;
ALTER TABLE by_policy ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY bump ON by_policy USING (bump(n) = 1);
CREATE TABLE by_default (n int DEFAULT bump(1));
CREATE TABLE by_check (n int CHECK (bump(n) = 1));
CREATE TABLE by_index (n int);
CREATE INDEX ON by_index (bump(n));
CREATE DOMAIN defaulted AS int DEFAULT bump(1);
CREATE TABLE by_domain_default (n defaulted);
CREATE TABLE by_child (n int);
ALTER TABLE by_trigger INHERIT by_child;
CREATE TABLE by_partition_key (n int) PARTITION BY LIST (bump(n));
CREATE TABLE by_parent PARTITION OF by_partition_key FOR VALUES IN (1);
CREATE TABLE by_cascade (n int PRIMARY KEY);
CREATE TABLE referencing (n int REFERENCES by_cascade ON UPDATE CASCADE);
CREATE TRIGGER bump BEFORE UPDATE ON referencing FOR EACH ROW EXECUTE FUNCTION bump_row();
INSERT INTO by_cascade VALUES (1);
INSERT INTO referencing VALUES (1);
CREATE FUNCTION by_attribute(plain) RETURNS text LANGUAGE sql AS 'SELECT bump($1.n)::text';
CREATE FUNCTION upper(int) RETURNS int LANGUAGE sql AS 'SELECT bump($1)';
CREATE FUNCTION by_argument(int DEFAULT bump(1)) RETURNS int LANGUAGE sql AS 'SELECT $1';
CREATE AGGREGATE by_aggregate(int) (SFUNC = bump_both, STYPE = int);
CREATE FUNCTION by_command() RETURNS void LANGUAGE plpgsql AS 'BEGIN SET join_collapse_limit = 1; END';
CREATE FUNCTION by_execute() RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT bump(1)'; END$$;
CREATE FUNCTION by_recursion(int) RETURNS int LANGUAGE plpgsql
    AS 'BEGIN RETURN CASE $1 WHEN 0 THEN bump($1) ELSE by_recursion($1 - 1) END; END';
CREATE TABLE by_search_path (n int);
CREATE VIEW tenant_a.by_search_path AS TABLE by_view;

RESET ROLE;
