-- SQLite keeps no old index entries, so its scans start at the beginning. See ../README.md for the format.

-- name: scan_start
TRUE

-- name: scan_position
0

-- name: outbox_scan_start
TRUE
