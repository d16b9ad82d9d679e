-- Functions whose types and constants depend on the settings of a backend's first call. Only programs that use
-- them create them, because the pool treats a database with such functions differently without the library.

CREATE FUNCTION first_order() RETURNS text LANGUAGE plpgsql
    AS $$ DECLARE r orders%ROWTYPE; BEGIN SELECT * INTO r FROM orders; RETURN r::text; END $$;
CREATE FUNCTION new_year() RETURNS bigint LANGUAGE plpgsql
    AS $$ BEGIN RETURN extract(epoch FROM timestamptz '2027-01-01 00:00'); END $$;
CREATE FUNCTION new_year_in_sql() RETURNS bigint LANGUAGE sql
    AS $$ SELECT extract(epoch FROM timestamptz '2027-01-01 00:00')::bigint FROM public.orders $$;

-- Each client always calls them with the same settings. A direct connection would otherwise keep
-- the results of its own first call, which a pool need not do.
DO $$
BEGIN
    FOR client IN 0..4 LOOP
        EXECUTE format('CREATE FUNCTION order_of_%s() RETURNS text LANGUAGE plpgsql SET search_path = %s AS %L',
            client, (ARRAY['tenant_a', 'tenant_b', 'public'])[client % 3 + 1],
            'BEGIN RETURN public.first_order(); END');
        EXECUTE format('CREATE FUNCTION new_year_of_%1$s() RETURNS text LANGUAGE plpgsql SET TimeZone = %1$s AS %2$L',
            client, 'BEGIN RETURN ARRAY[public.new_year(), public.new_year_in_sql()]::text; END');
    END LOOP;
END $$;
