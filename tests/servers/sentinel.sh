# shellcheck shell=bash
# Three Redis servers, and three sentinels that know their primary as `inbox`. Sourced by tests/services.

for node in "${SENTINEL[@]}"; do
    eval "${node}_installed() { redis_installed; }
        ${node}_ports() { echo client; }
        ${node}_start() { sentinel_serve $node; }
        ${node}_ready() { redis_responds $node; }
        ${node}_env() { sentinel_env $node; }"
done

sentinel_packages() { redis_packages; }
sentinel_installed() { redis_installed; }
sentinel_conf() { # sentinel_conf NODE
    local primary
    primary="127.0.0.1 $(port redis1 client)"
    case $1 in
        sentinel?) printf 'sentinel %s\n' "monitor inbox $primary 2" 'down-after-milliseconds inbox 3000' \
            'failover-timeout inbox 10000' ;;
        redis1) echo 'repl-diskless-sync-delay 0' ;;
        *) printf '%s\n' 'repl-diskless-sync-delay 0' "replicaof $primary" ;;
    esac
}
sentinel_serve() { # sentinel_serve NODE
    # A node records its role in this file, so a restart must keep it.
    [ -e redis.conf ] || sentinel_conf "$1" >redis.conf
    case $1 in
        sentinel?) redis_serve "$1" "$PWD/redis.conf" --sentinel ;;
        *) redis_serve "$1" "$PWD/redis.conf" --appendonly yes ;;
    esac
}
sentinel_primary() { # prints the name of the primary, according to the first sentinel that responds
    local node found
    for node in sentinel{1..3}; do
        ! found=$(redis_ask "$node" sentinel get-master-addr-by-name inbox 2>/dev/null | tail -n 1) || break
    done
    for node in redis{1..3}; do
        [ "$(port "$node" client)" != "$found" ] || echo "$node"
    done
}
sentinel_env() { # sentinel_env NODE
    local node urls=''
    echo "${1^^}_URL=redis://127.0.0.1:$(port "$1" client)"
    [ "$1" = sentinel1 ] || return 0
    for node in sentinel{1..3}; do urls+=,redis://127.0.0.1:$(port "$node" client); done
    echo "REDIS_SENTINELS=${urls#,}"
    echo "REDIS_PRIMARY=$(sentinel_primary)"
}
sentinel_until() { # sentinel_until COUNT PATTERN NODE COMMAND...: waits until COUNT lines of the response match
    local left=$TIMEOUT looked=$SECONDS
    until [ "$(redis_ask "${@:3}" | grep -c "$2")" = "$1" ]; do
        is_left || fail "$3 did not respond to '${*:4}' with '$2' within $TIMEOUT s" "see $(folder "$3")/log"
        sleep 0.2
    done
}
start_sentinel() {
    local node
    for_each start_one "is up" redis1
    for_each start_one "is up" redis{2,3}
    # Sentinels look for replicas when they start, and then only every ten seconds.
    [ -d "$DIR/sentinel1" ] || sentinel_until 2 state=online redis1 info replication
    for_each start_one "is up" sentinel{1..3}
    for node in sentinel{1..3}; do sentinel_until 1 'status=ok.*slaves=2,sentinels=3' "$node" info sentinel; done
}
command_failover() { sentinel_until 1 '^OK' sentinel1 sentinel failover inbox; }
