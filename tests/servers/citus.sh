# shellcheck shell=bash
# A Citus cluster. Sourced by tests/services.

CITUS_SETTINGS="
shared_preload_libraries = 'citus, pg_stat_statements'
pg_stat_statements.track = none # until a measurement needs it
max_prepared_transactions = 500
max_worker_processes = 100 # each database has its own maintenance daemon
wal_level = logical # moves shards without blocking writes
citus.shard_count = 4
citus.recover_2pc_interval = 1s
citus.node_conninfo = 'sslmode=disable'
citus.local_hostname = '127.0.0.1'
citus.enable_statistics_collection = off"

for node in "${CITUS[@]}"; do
    eval "${node}_installed() { citus_installed; }
        ${node}_ports() { postgres_ports; }
        ${node}_start() { postgres_serve $node \"\$CITUS_SETTINGS\"; }
        ${node}_ready() { postgres_accepts $node && postgres_accounts $node; }
        ${node}_stop_signal() { postgres_stop_signal; }
        ${node}_env() { citus_env $node; }"
done

citus_packages() { postgres_packages; }
citus_installed() { postgres_installed && [ -e "$("$(postgres_bin)/pg_config" --sharedir)/extension/citus.control" ]; }
citus_fetch() {
    fail "the Citus extension is not installed for the PostgreSQL in $(postgres_bin)" \
        "Debian does not package it; install Citus 13 as https://github.com/citusdata/citus#getting-started describes"
}
citus_nodes() { started | grep '^citus'; }
citus_env() { # citus_env NODE
    local node urls=()
    [ "$1" = citus0 ] || return 0
    for node in $(citus_nodes); do urls+=("postgres://postgres@127.0.0.1:$(port "$node" sql)/postgres"); done
    echo "CITUS_URL=postgres://inbox:inbox@127.0.0.1:$(port citus0 sql)/inbox"
    echo "CITUS_ADMIN_URLS=${urls[*]}"
}
# A cluster consists of one database on each node. This forms it in `inbox`, and in a template that tests copy.
citus_form() { # citus_form NODE...
    local node database
    for node in "$@"; do sql "$node" 'CREATE DATABASE citus_template OWNER inbox'; done
    for database in inbox citus_template; do
        for node in "$@"; do PGDATABASE=$database sql "$node" 'CREATE EXTENSION citus'; done
        PGDATABASE=$database sql "$1" "SELECT citus_set_coordinator_host('127.0.0.1', $(port "$1" sql))"
        for node in "${@:2}"; do
            PGDATABASE=$database sql "$1" "SELECT citus_add_node('127.0.0.1', $(port "$node" sql))"
        done
        # Citus copies a role to the workers on first use, which fails if two databases do that concurrently.
        PGDATABASE=$database sql "$1" 'SET ROLE inbox' 'CREATE TABLE first_use (id int)' \
            "SELECT create_distributed_table('first_use', 'id')" 'DROP TABLE first_use'
    done
    for node in "$@"; do # a database cannot be copied while its maintenance daemon is connected
        sql "$node" 'ALTER DATABASE citus_template ALLOW_CONNECTIONS false' \
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'citus_template'"
    done
}
start_citus() {
    local nodes workers=${SERVICES_CITUS_WORKERS:-2}
    [[ $workers = [1-8] ]] || fail "SERVICES_CITUS_WORKERS is '$workers'" "use a number from 1 to 8"
    citus_installed || citus_fetch
    [ ! -e "$DIR/workers" ] || workers=$(<"$DIR/workers")
    nodes=("${CITUS[@]:0:workers+1}")
    for_each start_one "is up" "${nodes[@]}"
    [ -e "$DIR/workers" ] || citus_form "${nodes[@]}" >/dev/null
    echo "$workers" >"$DIR/workers"
}
