-- Distributes the claims by tenant, so that each is on the same node as its tenant's rows. Existing claims are kept.
--
-- The new column only places a claim. The message id already includes the tenant, and still decides what is a
-- duplicate. A tenant that is missing or does not fit the column's type therefore needs no error, only a fixed place.
DO $inbox$
DECLARE
    anchor regclass := {anchor};
    colocation integer;
    tenant_type regtype;
    tenant_collation text;
    conversion text;
    claims regclass;
    old_key record;
BEGIN
    SELECT colocationid, atttypid, 'COLLATE ' || NULLIF(attcollation, 0)::regcollation
    INTO colocation, tenant_type, tenant_collation
    FROM pg_dist_partition JOIN pg_attribute ON attrelid = logicalrelid
    WHERE logicalrelid = anchor AND CASE partmethod WHEN 'h' THEN attname = column_to_column_name(anchor, partkey) END;
    IF NOT FOUND THEN
        RAISE 'the table % is not distributed by a column; call `create_distributed_table` for it first', anchor;
    END IF;

    CASE (SELECT colocationid = colocation FROM pg_dist_partition WHERE logicalrelid = '{processed}'::regclass)
        WHEN TRUE THEN RETURN;
        WHEN FALSE THEN RAISE 'the claims are already distributed, but not with %; move both of their tables with '
            '`alter_distributed_table(.., colocate_with => ..)`, or name another table', anchor;
        ELSE SET LOCAL citus.multi_shard_modify_mode = 'sequential';
    END CASE;

    conversion := CASE
        WHEN tenant_type::text IN ('text', 'character varying') THEN 'tenant'
        WHEN tenant_type::text IN ('smallint', 'integer', 'bigint') THEN format(
            $$CASE WHEN tenant !~ '^-?[0-9]+$' THEN '0' WHEN abs(tenant::numeric) < %s THEN tenant ELSE '0' END$$,
            (SELECT 2::numeric ^ (8 * typlen - 1) FROM pg_type WHERE oid = tenant_type))
        WHEN tenant_type::text = 'uuid' THEN
            $$CASE WHEN tenant ~ '^([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}$' THEN tenant ELSE repeat('0', 32) END$$
    END;
    IF conversion IS NULL THEN
        RAISE 'the table % is distributed by a column of type %; name one whose tenant is text, an integer or a UUID',
            anchor, tenant_type;
    END IF;

    -- Returns the place of a message id, which ends with its tenant between two U+001F. It must never change.
    EXECUTE format('CREATE OR REPLACE FUNCTION %s(id text) RETURNS %s LANGUAGE plpgsql IMMUTABLE AS %L',
        '{tenant}', tenant_type,
        format('DECLARE tenant text := split_part(id, chr(31), -2); BEGIN RETURN %s; END', conversion));

    -- Claims several messages, and returns the ids of those that are new. The parameters are those of the statement
    -- `claim_timed`. It builds lists of VALUES, because Citus commits every INSERT .. SELECT in two phases.
    CREATE OR REPLACE FUNCTION {claim}(ids text[], consumer text, types text[], correlations text[], hashes text[],
        nonce bigint, times bigint[]) RETURNS SETOF text LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $body$
    DECLARE
        since timestamptz;
        part record;
    BEGIN
        IF times IS NOT NULL THEN
            -- The name `consumer` would be ambiguous if the table got such a column.
            SELECT partitioned_from INTO since FROM {consumers} WHERE consumer_name = $2;
        END IF;
        FOR part IN
            SELECT is_partitioned, string_agg(
                format('(%L, %L, %L, %L, %L, %L, %s, GREATEST(%s, to_timestamp(%L / 1e6)))',
                    {tenant}(id), id, consumer, type, correlation, decode(hash, 'hex'), nonce,
                    CASE WHEN is_partitioned THEN 'NULL' ELSE 'statement_timestamp()' END, created),
                ', ' ORDER BY position) AS claims
            FROM unnest(ids, types, correlations, hashes, times)
                    WITH ORDINALITY AS claim (id, type, correlation, hash, created, position),
                LATERAL (SELECT (to_timestamp(created / 1e6) >= since) IS TRUE) AS target (is_partitioned)
            GROUP BY 1 ORDER BY 1
        LOOP
            RETURN QUERY EXECUTE format(
                'INSERT INTO %s (tenant, message_id, consumer_name, message_type, correlation_id, payload_hash, '
                'claim_nonce, %s) VALUES %s ON CONFLICT DO NOTHING RETURNING message_id::text',
                CASE WHEN part.is_partitioned THEN '{partitioned}' ELSE '{processed}' END,
                CASE WHEN part.is_partitioned THEN 'created_at' ELSE 'received_at' END, part.claims);
        END LOOP;
    END $body$;

    -- Makes COMMIT wait until the standbys of the worker nodes have these claims. PREPARE TRANSACTION does that, and
    -- Citus sends it to each node that got a DELETE. It would ignore a failed commit on a node that was only read.
    CREATE OR REPLACE FUNCTION {barrier}(ids text[]) RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $body$
    DECLARE
        place record;
    BEGIN
        FOR place IN SELECT DISTINCT {tenant}(id) AS tenant FROM unnest(ids) AS id LOOP
            DELETE FROM {processed} WHERE tenant = place.tenant AND message_id = '';
        END LOOP;
        PERFORM {two_phase}();
    END $body$;

    -- Locks ordering keys on the node that runs it, and fails if another transaction holds one.
    CREATE OR REPLACE FUNCTION {lock_keys}(consumer text, keys text[]) RETURNS boolean LANGUAGE plpgsql
    AS $body$
    BEGIN
        IF NOT bool_and(pg_try_advisory_xact_lock(hashtextextended(concat_ws(' ', '{processed}', consumer, key), 0)))
            FROM unnest(keys) AS key
        THEN
            RAISE lock_not_available USING MESSAGE = 'the previous message with this ordering key is still committing';
        END IF;
        RETURN TRUE;
    END $body$;

    -- The column and its key already exist if the claims were distributed before.
    FOREACH claims IN ARRAY ARRAY['{processed}', '{partitioned}']::regclass[] LOOP
        SELECT conname AS name, replace(pg_get_constraintdef(oid), ', tenant)', ')') AS definition INTO old_key
        FROM pg_constraint WHERE conrelid = claims AND contype = 'p';
        EXECUTE format('DROP TRIGGER inbox_two_phase ON %s', claims);
        EXECUTE format('ALTER TABLE %s DROP CONSTRAINT %I, DROP IF EXISTS tenant, ADD tenant %s %s',
            claims, old_key.name, tenant_type, tenant_collation);
        EXECUTE format('UPDATE %s SET tenant = %s(message_id)', claims, '{tenant}');
        EXECUTE format('ALTER TABLE %s ADD %s, tenant)', claims, rtrim(old_key.definition, ')'));
        PERFORM create_distributed_table(claims, 'tenant', colocate_with => anchor::text);
        PERFORM truncate_local_data_after_distributing_table(claims);
    END LOOP;
END $inbox$;
