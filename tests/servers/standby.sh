# shellcheck shell=bash
# A PostgreSQL standby, and its link to the primary. Sourced by tests/services.

primary() { cat "$DIR/primary" 2>/dev/null || echo postgres; }
secondary() { if [ "$(primary)" = postgres ]; then echo postgres2; else echo postgres; fi; }
sql() { # sql SERVER STATEMENT...: prints the results, and never waits for a standby
    local statement statements=()
    for statement in "${@:2}"; do statements+=(-c "$statement"); done
    PGOPTIONS='-c synchronous_commit=local -c client_min_messages=warning' "$(postgres_bin)/psql" -X -qAt \
        -v ON_ERROR_STOP=1 -h 127.0.0.1 -p "$(port "$1" sql)" -U postgres "${statements[@]}"
}
copy_primary() { # copy_primary FOLDER [COMMAND PREFIX...]
    "${@:2}" "$(postgres_bin)/pg_basebackup" -D "$1/data" -h 127.0.0.1 -p "$(port "$(primary)" sql)" -U postgres \
        --checkpoint=fast --no-sync --no-manifest >>"$1/log" 2>&1 </dev/null || fail "pg_basebackup failed" "tail $1/log"
    "${@:2}" touch "$1/data/standby.signal"
    # This replaces the primary's ALTER SYSTEM settings, so a promoted standby does not wait for a standby of its own.
    echo "primary_conninfo = 'host=127.0.0.1 port=$(port link wal) user=postgres application_name=standby" \
        "sslmode=disable gssencmode=disable'" >"$1/data/postgresql.auto.conf"
}
until_streaming() {
    local left=$TIMEOUT looked=$SECONDS
    until [ "$(sql "$(primary)" "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'standby'
        AND state = 'streaming' AND flush_lsn IS NOT NULL
        AND (sync_state = 'sync') = (current_setting('synchronous_standby_names') <> '')")" = 1 ]; do
        running "$(primary)" && running "$(secondary)" && is_left ||
            fail "the standby does not stream" "tail $(folder "$(secondary)")/log"
        sleep 0.05
    done
}

postgres2_installed() { postgres_installed; }
postgres2_ports() { postgres_ports; }
postgres2_start() { postgres_serve postgres2; }
postgres2_ready() { postgres_accepts postgres2; }
postgres2_stop_signal() { postgres_stop_signal; }
postgres2_env() { echo "POSTGRES2_URL=postgres://inbox:inbox@127.0.0.1:$(port postgres2 sql)/inbox"; }

link_installed() { command -v python3 >/dev/null; }
link_ports() { echo wal; }
link_start() {
    launch link main python3 -S "$(dirname "$SELF")/servers/replication/link.py" \
        "$(port link wal)" "$(port "$(primary)" sql)" "$(cat delay 2>/dev/null || echo 0)"
}
link_ready() { listening "$(port link wal)"; }
link_env() { :; }

command_standby() { # command_standby [sync|async]
    local names='' standby
    case ${1:-async} in
        sync) names=standby ;;
        async) ;;
        *) fail "unknown kind of standby '$1'" "one of: sync async" ;;
    esac
    running "$(primary)" || fail "the primary, $(primary), is not running" "$SELF start $DIR $(primary)"
    standby=$(secondary)
    discard_one "$standby"
    rm -f "$(folder "$standby")/initialised"
    # Standby durability reads pg_stat_replication.
    sql "$(primary)" 'GRANT pg_read_all_stats TO inbox' "ALTER SYSTEM SET synchronous_standby_names = '$names'" \
        'SELECT pg_reload_conf()' >/dev/null
    locked link start_one link
    locked "$standby" start_one "$standby"
    until_streaming
}
command_link() { # command_link cut|MILLISECONDS
    [[ ${1:-} =~ ^(cut|[0-9]+)$ ]] || fail "expected 'cut' or a delay in milliseconds, found '${1:-}'" "$SELF link $DIR 200"
    need_standby
    discard_one link
    [ "$1" != cut ] || return 0
    echo "$1" >"$(folder link)/delay"
    locked link start_one link
    until_streaming
}
command_promote() {
    local standby
    need_standby
    standby=$(secondary)
    discard_one link
    [ "$(sql "$standby" "SELECT pg_promote(true, $TIMEOUT)")" = t ] ||
        fail "$standby was not promoted" "tail $(folder "$standby")/log"
    echo "$standby" >"$DIR/primary"
}
need_standby() {
    [ -e "$(folder "$(secondary)")/data/standby.signal" ] || fail "there is no standby in $DIR" "$SELF standby $DIR"
}
