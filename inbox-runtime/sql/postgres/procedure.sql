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
-- Has the parameters of `claim`, then the pool's lock timeout and `synchronous_commit`, the role, and the transaction's
-- two timeouts. The rest are the results of `claim`.
CREATE OR REPLACE PROCEDURE {procedure} (text, text, text, text, bytea, bigint, text, text, text, text, text,
    INOUT claimed_in xid8 = NULL, INOUT has_letter boolean = NULL, INOUT timeout text = NULL, INOUT checks text = NULL)
LANGUAGE plpgsql AS {body};

-- name: procedure_body
-- Makes the settings that otherwise follow BEGIN, and then runs the INSERT {claim}. For a duplicate, all results are NULL.
BEGIN
    checks := concat(set_config('role', $9, true), set_config('client_encoding', 'UTF8', true),
        set_config('lock_timeout', $10, true), set_config('idle_in_transaction_session_timeout', $11, true),
        set_config({check_connection}, true), set_config('synchronous_commit', $8, true));
    {claim} INTO claimed_in, has_letter, timeout, checks;
END;
