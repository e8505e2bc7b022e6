# shellcheck shell=bash
# PostgreSQL. Sourced by tests/services.

postgres_packages() { echo postgresql locales; }
postgres_installed() { [ -x "$(postgres_bin)/postgres" ] && [ -e "/usr/share/i18n/locales/$FOREIGN" ]; }
FOREIGN=de_DE # some tests need error messages in another language
postgres_ports() { echo sql; }
postgres_bin() { # Debian has one directory per version, none of them on PATH; this picks the newest
    local newest
    if from_conda postgres; then
        conda_bin postgres
        return
    fi
    newest=$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)
    [ -x "$newest" ] || newest=$(command -v postgres) || return 0
    dirname "$newest"
}
postgres_start() { postgres_serve postgres; }
postgres_serve() { # postgres_serve SERVER [SETTINGS]
    local home bin pid locales as=() tls=() durable=off
    home=$(folder "$1") bin=$(postgres_bin)
    if is_root; then # PostgreSQL refuses to run as root; setpriv keeps the pid, so the record stays valid
        id postgres >/dev/null 2>&1 || fail "there is no user 'postgres' to run PostgreSQL as" "$SELF install postgres"
        as=(setpriv --reuid=postgres --regid=postgres --init-groups)
        chown postgres: "$home"
        "${as[@]}" test -x "$home" ||
            fail "user 'postgres' cannot enter $home" "use a DIR whose parent folders are open to all (chmod o+x)"
    fi
    if [ ! -e "$home/initialised" ]; then
        rm -rf "$home/data"
        if [ "$1" != "$(secondary)" ]; then
            "${as[@]}" "$bin/initdb" -D "$home/data" -U postgres -A trust -E UTF8 --locale=C.UTF-8 --no-sync \
                >>"$home/log" 2>&1 </dev/null || fail "initdb failed" "tail $home/log"
        else
            copy_primary "$home" "${as[@]}"
        fi
        : >"$home/initialised"
    fi
    locales=$(cached locales "$(command -v localedef)")
    fill "$locales" localedef -i "$FOREIGN" -f UTF-8 "./$FOREIGN.UTF-8" || fail "localedef could not make the locale $FOREIGN"
    cp -rT "$locales" "$home/locales" # where the server's user can read it
    # PostgreSQL mistakes a killed server that has not been reaped for a running one.
    if pid=$(head -n 1 "$home/data/postmaster.pid" 2>/dev/null) && [ -z "$(birth "$pid")" ]; then
        rm -f "$home/data/postmaster.pid"
    fi
    [ "${SERVICES_DURABLE:-0}" != 1 ] || durable=on
    if requires_tls; then # the server's user must own the key
        install -m 600 -o "$(stat -c %u "$home")" -t "$home/data" "$CERTIFICATES"/{ca.pem,server.pem,server.key}
        printf '%s\n' 'host all postgres all trust' 'hostssl all all all cert' >"$home/data/pg_hba.conf"
        tls=(-c ssl=on -c ssl_ca_file=ca.pem -c ssl_cert_file=server.pem -c ssl_key_file=server.key)
    fi
    # The last line wins, so the extra settings can override these.
    cat >"$home/postgresql.conf" <<END
listen_addresses = '127.0.0.1'
port = $(port "$1" sql)
unix_socket_directories = ''
max_connections = 500
max_prepared_transactions = 20
shared_buffers = 64MB
fsync = $durable
full_page_writes = $durable
autovacuum = off # it would visit each of the tests' many databases every minute
log_line_prefix = '%m [%p] '
wal_keep_size = 128MB # lets a standby catch up after its link was cut
wal_retrieve_retry_interval = 50ms
${2:-}
${POSTGRES_EXTRA_CONF:-}
END
    launch "$1" main "${as[@]}" env LOCPATH="$home/locales" "$bin/postgres" -D "$home/data" \
        -c config_file="$home/postgresql.conf" "${tls[@]}"
}
postgres_ready() { postgres_accepts postgres && postgres_accounts postgres; }
postgres_accepts() { "$(postgres_bin)/pg_isready" -q -h 127.0.0.1 -p "$(port "$1" sql)" -U postgres; }
postgres_accounts() { # creates a role for the tests, which can create databases and roles but is not a superuser
    "$(postgres_bin)/psql" -X -q -v ON_ERROR_STOP=1 -h 127.0.0.1 -p "$(port "$1" sql)" -U postgres <<'END'
SELECT 'CREATE ROLE inbox LOGIN CREATEDB CREATEROLE PASSWORD ''inbox'''
    WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'inbox') \gexec
SELECT 'CREATE DATABASE inbox OWNER inbox'
    WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = 'inbox') \gexec
END
}
postgres_stop_signal() { echo INT; } # ends open sessions instead of waiting for them
postgres_env() {
    local address
    address=127.0.0.1:$(port postgres sql)
    echo "DATABASE_URL=postgres://inbox:inbox@$address/inbox"
    echo "POSTGRES_URL=postgres://inbox:inbox@$address/inbox"
    echo "POSTGRES_ADMIN_URL=postgres://postgres@$address/postgres"
}
