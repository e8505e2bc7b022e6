-- What MariaDB and MySQL add to ../shared/stored.sql. See ../README.md for the format.

-- name: count_due
-- Finds the limit for `select_due`, so that it stops at its last row. MariaDB notices the end of a range only at the
-- next live index entry. During a backup, it first passes the entries of all leases since the snapshot began, which
-- costs a locking scan far more than this one.
SELECT count(*) FROM (SELECT 1 {due_rows}) AS due;
