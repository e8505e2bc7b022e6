-- The procedure that makes a single claim behind a transaction pooler. See ../README.md for the format.

-- name: find_procedure
-- Looks for the procedure $3 with the body $4, next to the table of claims $2 in the schema $1. It would run with the
-- caller's privileges, so it counts only if its owner could change that table anyway.
SELECT count(*) FILTER (WHERE prosrc = $4 AND NOT prosecdef AND proconfig IS NULL
        AND pg_has_role(proowner, relowner, 'USAGE') AND has_function_privilege(p.oid, 'EXECUTE')) AS is_usable,
    count(*) FILTER (WHERE pg_has_role(relowner, 'USAGE') AND pg_has_role(COALESCE(proowner, relowner), 'USAGE')
        AND has_schema_privilege(n.oid, 'CREATE') AND current_setting('transaction_read_only') = 'off') AS may_create
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace
    LEFT JOIN pg_proc AS p ON pronamespace = n.oid AND proname = $3
WHERE nspname = $1 AND relname = $2;

-- name: create_procedure
-- Has the parameters of `claim`, then the pool's lock timeout, and then the results of `claim`.
CREATE OR REPLACE PROCEDURE {procedure} (text, text, text, text, bytea, bigint, text,
    INOUT claimed_in xid8 = NULL, INOUT has_letter boolean = NULL, INOUT timeout text = NULL, INOUT checks text = NULL)
LANGUAGE plpgsql AS {body};

-- name: procedure_body
-- {claim} is the INSERT of that name. For a duplicate, all results are NULL.
BEGIN {claim} INTO claimed_in, has_letter, timeout, checks; END;

-- name: call_procedure
PREPARE {name} (text, text, text, text, bytea, bigint) AS
CALL {procedure} ($1, $2, $3, $4, $5, $6, {lock_timeout}::text);
