# shellcheck shell=bash
# RabbitMQ. Sourced by tests/services.

rabbitmq_bin() { # Debian's wrappers on PATH require the user `rabbitmq`
    if from_conda rabbitmq; then conda_bin rabbitmq; else echo /usr/lib/rabbitmq/bin; fi
}
rabbitmq_packages() { echo rabbitmq-server; }
rabbitmq_installed() { [ -x "$(rabbitmq_bin)/rabbitmq-server" ] && command -v epmd >/dev/null; }
rabbitmq_ports() { echo amqp tls management epmd distribution; }
rabbitmq_settings() { # used by both the server and rabbitmqctl
    local home name
    home=$(folder rabbitmq)
    for name in $(compgen -e RABBITMQ_); do
        [ "$name" = RABBITMQ_EXTRA_CONF ] || unset "$name"
    done
    PATH=$(rabbitmq_bin):$PATH # conda-forge's package includes its own Erlang
    export HOME="$home" # the cookie lives there
    export ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT RABBITMQ_NODENAME RABBITMQ_DIST_PORT
    ERL_EPMD_PORT=$(port rabbitmq epmd)
    RABBITMQ_NODENAME=inbox$(port rabbitmq amqp)@localhost
    RABBITMQ_DIST_PORT=$(port rabbitmq distribution)
    export RABBITMQ_CONFIG_FILE="$home/rabbitmq.conf" RABBITMQ_ADVANCED_CONFIG_FILE="$home/advanced.config"
    export RABBITMQ_CONF_ENV_FILE="$home/environment" RABBITMQ_ENABLED_PLUGINS_FILE="$home/plugins"
    export RABBITMQ_MNESIA_BASE="$home/data" RABBITMQ_LOG_BASE="$home/logs"
    export RABBITMQ_GENERATED_CONFIG_DIR="$home/data/config" RABBITMQ_PID_FILE="$home/data/server.pid"
    # RABBITMQ_ALLOW_INPUT avoids a wrapper script around the server, and -noinput still keeps it from reading stdin.
    # The other flags bind it to loopback and disable busy waiting.
    export RABBITMQ_ALLOW_INPUT=1
    export RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-noinput -kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none"
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS+=" -rabbit channel_tick_interval 1000" # ack timeout checks (default 60 s)
    unset NOTIFY_SOCKET
}
rabbitmq_start() {
    local home
    home=$(folder rabbitmq)
    mkdir -p "$home/data" "$home/logs"
    if [ ! -s "$home/.erlang.cookie" ]; then
        od -An -N18 -tx1 /dev/urandom | tr -d ' \n' >"$home/.erlang.cookie"
        chmod 400 "$home/.erlang.cookie"
    fi
    : >"$home/environment"
    echo '[rabbitmq_management].' >"$home/plugins"
    cat >"$home/rabbitmq.conf" <<END
listeners.tcp.1 = 127.0.0.1:$(port rabbitmq amqp)
listeners.ssl.1 = 127.0.0.1:$(port rabbitmq tls)
ssl_options.cacertfile = $CERTIFICATES/ca.pem
ssl_options.certfile = $CERTIFICATES/server.pem
ssl_options.keyfile = $CERTIFICATES/server.key
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = true
management.tcp.ip = 127.0.0.1
management.tcp.port = $(port rabbitmq management)
vm_memory_high_watermark.absolute = 1GB
disk_free_limit.absolute = 50MB
collect_statistics_interval = 1000
log.console = true
log.console.level = info
log.file = false
${RABBITMQ_EXTRA_CONF:-}
END
    (
        rabbitmq_settings
        # Starts a private Erlang name server. Otherwise the first node would leave a shared one running.
        launch rabbitmq epmd epmd -address 127.0.0.1 -port "$ERL_EPMD_PORT"
        while recorded rabbitmq epmd >/dev/null && ! listening "$ERL_EPMD_PORT"; do sleep 0.05; done
        launch rabbitmq main "$(rabbitmq_bin)/rabbitmq-server"
    )
}
rabbitmq_ready() {
    grep -q 'Server startup complete' "$(folder rabbitmq)/log" &&
        listening "$(port rabbitmq amqp)" && listening "$(port rabbitmq management)"
}
rabbitmq_after_stop() { kill_process rabbitmq epmd; }
rabbitmq_env() {
    echo "AMQP_URL=amqp://guest:guest@127.0.0.1:$(port rabbitmq amqp)/%2f"
    echo "AMQP_TLS_URL=amqps://guest:guest@127.0.0.1:$(port rabbitmq tls)/%2f"
    echo "RABBITMQ_MANAGEMENT_URL=http://guest:guest@127.0.0.1:$(port rabbitmq management)"
}

command_rabbitmqctl() {
    rabbitmq_settings
    exec "$(rabbitmq_bin)/rabbitmqctl" "$@"
}
