-- As much of Citus's catalog and functions as the inbox uses, for a plain server. Nothing is really distributed.
CREATE TABLE pg_dist_node (groupid, nodeport) AS VALUES (0, 0), (1, 1);
CREATE TABLE pg_dist_local_group AS SELECT 0 AS groupid;
CREATE TABLE pg_dist_schema (schemaid oid);
CREATE TABLE pg_dist_partition (logicalrelid regclass PRIMARY KEY, partmethod "char", partkey text, colocationid int);

CREATE FUNCTION create_distributed_table(regclass, text, colocate_with text = '') RETURNS void LANGUAGE sql
AS $$ INSERT INTO pg_dist_partition VALUES ($1, 'h', $2, 1) $$;

CREATE FUNCTION citus_add_local_table_to_metadata(regclass) RETURNS void LANGUAGE sql
AS $$ INSERT INTO pg_dist_partition VALUES ($1, 'n', NULL, 0) $$;

CREATE FUNCTION undistribute_table(regclass) RETURNS void LANGUAGE sql
AS $$ DELETE FROM pg_dist_partition WHERE logicalrelid = $1 $$;

CREATE FUNCTION column_to_column_name(regclass, text) RETURNS text LANGUAGE sql AS 'SELECT $2';

CREATE FUNCTION truncate_local_data_after_distributing_table(regclass) RETURNS void LANGUAGE sql AS '';

CREATE FUNCTION run_command_on_all_nodes(text, OUT success boolean, OUT result text) LANGUAGE sql
AS $$ SELECT false, '' $$;

CREATE FUNCTION citus_schema_distribute(regnamespace) RETURNS void LANGUAGE sql
AS $$ INSERT INTO pg_dist_schema VALUES ($1) $$;

-- The only worker node responds on port 1.
CREATE FUNCTION run_command_on_workers(text, OUT nodename text, OUT nodeport int, OUT success boolean, OUT result text)
LANGUAGE sql AS $$
    SELECT '127.0.0.1', nodeport, nodeport = 1, current_setting('synchronous_commit') FROM pg_dist_node WHERE groupid = 1
$$;
