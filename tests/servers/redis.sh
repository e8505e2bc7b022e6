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
redis_ports() { echo client; }
redis_start() {
    local sync=no listen=(--port "$(port redis client)")
    ! requires_tls || listen=(--port 0 --tls-port "$(port redis client)" --tls-ca-cert-file "$CERTIFICATES/ca.pem"
        --tls-cert-file "$CERTIFICATES/server.pem" --tls-key-file "$CERTIFICATES/server.key")
    [ "${SERVICES_DURABLE:-0}" != 1 ] || sync=always
    launch redis main "$(redis_bin)" --bind 127.0.0.1 "${listen[@]}" --dir "$(folder redis)" \
        --appendonly yes --appendfsync "$sync" --save ''
}
redis_ready() {
    local tls=()
    ! requires_tls ||
        tls=(--tls --cacert "$CERTIFICATES/ca.pem" --cert "$CERTIFICATES/client.pem" --key "$CERTIFICATES/client.key")
    [ "$(redis-cli -h 127.0.0.1 -p "$(port redis client)" "${tls[@]}" ping)" = PONG ]
}
redis_env() { echo "REDIS_URL=redis://127.0.0.1:$(port redis client)"; }
