-- What PostgreSQL does differently from ../shared/outbox.sql. See ../README.md for the format.

-- name: is_pending
-- The scan starts at the id $1.
-- The status is a range so that only the index on (status, id) has this order. With `=`, the planner can choose the
-- primary key and read the sent rows first: 707 pages instead of 3 for 50,000 of them.
(status, id) >= ('pending', $1) AND status <= 'pending'
