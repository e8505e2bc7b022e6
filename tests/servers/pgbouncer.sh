# shellcheck shell=bash
# PgBouncer. Sourced by tests/services.
# Runs in front of the PostgreSQL in the same DIR, in transaction mode, where it does not reset its sessions.

pgbouncer_packages() { echo pgbouncer; }
pgbouncer_installed() { command -v "${PGBOUNCER_BIN:-pgbouncer}" >/dev/null; }
pgbouncer_ports() { echo pool; }
pgbouncer_start() {
    local home as=() left=10 looked=$SECONDS
    home=$(folder pgbouncer)
    until [ -s "$(folder postgres)/sql.port" ]; do # it may still be starting
        is_left || fail "pgbouncer needs a PostgreSQL in $DIR" "$SELF start $DIR postgres pgbouncer"
        sleep 0.05
    done
    if is_root; then # it refuses to run as root
        as=(setpriv --reuid=postgres --regid=postgres --init-groups)
        chown postgres: "$home"
    fi
    echo '"inbox" "inbox"' >"$home/users"
    # The last line wins.
    cat >"$home/pgbouncer.ini" <<END
[databases]
* = host=127.0.0.1 port=$(port postgres sql)
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = $(port pgbouncer pool)
unix_socket_dir =
auth_type = trust
auth_file = $home/users
admin_users = inbox
pool_mode = transaction
default_pool_size = 2
ignore_startup_parameters = extra_float_digits
${PGBOUNCER_EXTRA_CONF:-}
END
    launch pgbouncer main "${as[@]}" "$(command -v "${PGBOUNCER_BIN:-pgbouncer}")" "$home/pgbouncer.ini"
}
pgbouncer_ready() {
    "$(postgres_bin)/psql" -X -q -h 127.0.0.1 -p "$(port pgbouncer pool)" -U inbox -d inbox -c 'SELECT 1'
}
# The URL turns off sqlx's statement cache unless the running pooler supports prepared statements.
pgbouncer_env() {
    local server config options='?statement-cache-capacity=0'
    server="postgres://inbox:inbox@127.0.0.1:$(port pgbouncer pool)"
    config=$("$(postgres_bin)/psql" -X -At "$server/pgbouncer" -c 'SHOW CONFIG' 2>/dev/null) || true
    if grep -q '^max_prepared_statements|[1-9]' <<<"$config"; then options=; fi
    echo "PGBOUNCER_URL=$server/inbox$options"
}
