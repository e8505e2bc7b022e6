# shellcheck shell=bash
# Redis and Valkey. Sourced by tests/services.

redis_packages() { echo redis-server redis-tools; }
redis_bin() {
    case $(version redis) in
        '') command -v redis-server ;;
        valkey-*) echo "$(conda_bin redis)/valkey-server" ;;
        *) echo "$(conda_bin redis)/redis-server" ;;
    esac
}
redis_installed() { [ -x "$(redis_bin)" ] && command -v redis-cli >/dev/null; }
redis_ports() { echo client bus; }
redis_start() { redis_serve redis --appendonly yes --cluster-port "$(port redis bus)"; }
redis_serve() { # redis_serve SERVER ARGUMENT...
    local sync=no listen=(--port "$(port "$1" client)")
    ! requires_tls || listen=(--port 0 --tls-port "$(port "$1" client)" --tls-ca-cert-file "$CERTIFICATES/ca.pem"
        --tls-cert-file "$CERTIFICATES/server.pem" --tls-key-file "$CERTIFICATES/server.key" --tls-replication yes
        --tls-client-cert-file "$CERTIFICATES/client.pem" --tls-client-key-file "$CERTIFICATES/client.key")
    [ "${SERVICES_DURABLE:-0}" != 1 ] || sync=always
    # shellcheck disable=SC2086 # one word for each argument
    launch "$1" main "$(redis_bin)" "${@:2}" --bind 127.0.0.1 "${listen[@]}" --dir "$(folder "$1")" \
        --appendfsync "$sync" --save '' ${REDIS_EXTRA_ARGS:-}
}
redis_ask() { # redis_ask SERVER COMMAND...
    local tls=()
    ! requires_tls ||
        tls=(--tls --cacert "$CERTIFICATES/ca.pem" --cert "$CERTIFICATES/client.pem" --key "$CERTIFICATES/client.key")
    timeout 5 redis-cli -h 127.0.0.1 -p "$(port "$1" client)" "${tls[@]}" "${@:2}"
}
redis_responds() { [ "$(redis_ask "$1" ping)" = PONG ]; }
redis_ready() { redis_responds redis; }
redis_env() { echo "REDIS_URL=redis://127.0.0.1:$(port redis client)"; }
