-- Makes every transaction that writes to one of the inbox's plain tables commit in two phases.
--
-- Citus does not count a plain table as a participant. If a transaction also writes to one worker node, Citus commits
-- there first, and a failure in between would leave an effect without its claim. A write to a coordinator table that
-- Citus does know about enables two-phase commit, even if it changes no row.
--
-- This is one block, because Citus cannot forward DDL from a query with several statements. It can be run again.
DO $inbox$
DECLARE
    plain regclass;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_dist_node WHERE groupid = 0) AND EXISTS (SELECT FROM pg_dist_node) THEN
        RAISE 'Citus does not know its coordinator; run `SELECT citus_set_coordinator_host(''HOST'')` first';
    END IF;
    SET LOCAL citus.multi_shard_modify_mode = 'sequential';

    CREATE TABLE IF NOT EXISTS {two_phase} (always_empty boolean);
    IF NOT EXISTS (SELECT FROM pg_dist_partition WHERE logicalrelid = '{two_phase}'::regclass) THEN
        PERFORM citus_add_local_table_to_metadata('{two_phase}');
    END IF;

    -- Runs as its owner, so that a role that only publishes needs no further privilege.
    EXECUTE format('CREATE OR REPLACE FUNCTION %s() RETURNS void LANGUAGE plpgsql SECURITY DEFINER '
        'SET search_path = pg_catalog SET citus.enable_local_execution = on AS %L', '{two_phase}',
        format('BEGIN DELETE FROM %s; END',
            (pg_identify_object('pg_class'::regclass, '{two_phase}'::regclass, 0)).identity));

    CREATE OR REPLACE FUNCTION {on_write}() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $body$ BEGIN PERFORM {two_phase}(); RETURN NULL; END $body$;

    -- Sets this transaction's lock timeout on every node, or resets it for NULL. Citus forwards the whole query that
    -- contains a SET, so each SET must be a query of its own.
    CREATE OR REPLACE FUNCTION {set_timeout}(timeout text) RETURNS void LANGUAGE plpgsql
        SET citus.propagate_set_commands = 'local'
    AS $body$ BEGIN EXECUTE 'SET LOCAL lock_timeout = ' || COALESCE(quote_literal(timeout), 'DEFAULT'); END $body$;

    FOR plain IN SELECT unnest({tables}::regclass[]) EXCEPT SELECT logicalrelid FROM pg_dist_partition LOOP
        EXECUTE format('CREATE OR REPLACE TRIGGER inbox_two_phase BEFORE INSERT OR UPDATE OR DELETE ON %s '
            'EXECUTE FUNCTION %s()', plain, '{on_write}');
        EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER inbox_two_phase', plain);
    END LOOP;
END $inbox$;
