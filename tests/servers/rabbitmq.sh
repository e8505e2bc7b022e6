# shellcheck shell=bash
# RabbitMQ. Sourced by tests/services.

rabbitmq_bin() { # Debian's wrappers on PATH require the user `rabbitmq`
    if from_conda rabbitmq; then conda_bin rabbitmq; else echo /usr/lib/rabbitmq/bin; fi
}
rabbitmq_packages() { echo rabbitmq-server; }
rabbitmq_installed() { [ -x "$(rabbitmq_bin)/rabbitmq-server" ] && command -v epmd >/dev/null; }
rabbitmq_ports() { echo amqp tls management epmd distribution; }
rabbitmq_node_name() { echo "inbox$(port "$1" amqp)@localhost"; }
rabbitmq_settings() { # rabbitmq_settings SERVER: used by both the server and rabbitmqctl
    local home name
    home=$(folder "$1")
    for name in $(compgen -e RABBITMQ_); do
        [ "$name" = RABBITMQ_EXTRA_CONF ] || unset "$name"
    done
    PATH=$(rabbitmq_bin):$PATH # conda-forge's package includes its own Erlang
    export HOME="$home" # the cookie lives there
    export ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT RABBITMQ_NODENAME RABBITMQ_DIST_PORT
    if [ "$1" = rabbitmq ]; then ERL_EPMD_PORT=$(port rabbitmq epmd); else ERL_EPMD_PORT=$(port epmd epmd); fi
    RABBITMQ_NODENAME=$(rabbitmq_node_name "$1")
    RABBITMQ_DIST_PORT=$(port "$1" distribution)
    export RABBITMQ_CONFIG_FILE="$home/rabbitmq.conf" RABBITMQ_ADVANCED_CONFIG_FILE="$home/advanced.config"
    export RABBITMQ_CONF_ENV_FILE="$home/environment" RABBITMQ_ENABLED_PLUGINS_FILE="$home/plugins"
    export RABBITMQ_MNESIA_BASE="$home/data" RABBITMQ_LOG_BASE="$home/logs"
    export RABBITMQ_GENERATED_CONFIG_DIR="$home/data/config" RABBITMQ_PID_FILE="$home/data/server.pid"
    # RABBITMQ_ALLOW_INPUT avoids a wrapper script around the server, and -noinput still keeps it from reading stdin.
    # The other flags bind it to loopback and disable busy waiting.
    export RABBITMQ_ALLOW_INPUT=1
    export RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-noinput -kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none"
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS+=" -rabbit channel_tick_interval 1000" # ack timeout checks (default 60 s)
    [ "$1" = rabbitmq ] || RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS+=" +S 1:1" # a cluster's nodes share the CPU
    unset NOTIFY_SOCKET
}
# Starts a private Erlang name server. Otherwise the first node would leave a shared one running.
launch_epmd() { # launch_epmd SERVER PROCESS
    launch "$1" "$2" "$(PATH=$(rabbitmq_bin):$PATH command -v epmd)" -address 127.0.0.1 -port "$(port "$1" epmd)"
    while recorded "$1" "$2" >/dev/null && ! listening "$(port "$1" epmd)"; do sleep 0.05; done
}
erlang_cookie() { # erlang_cookie FILE...: writes one new cookie to all of them
    od -An -N18 -tx1 /dev/urandom | tr -d ' \n' | tee "$@" >/dev/null
    chmod 400 "$@"
}
rabbitmq_start() {
    launch_epmd rabbitmq epmd
    rabbitmq_serve rabbitmq ''
}
rabbitmq_serve() { # rabbitmq_serve SERVER SETTINGS
    local home
    home=$(folder "$1")
    mkdir -p "$home/data" "$home/logs"
    [ -s "$home/.erlang.cookie" ] || erlang_cookie "$home/.erlang.cookie"
    : >"$home/environment"
    echo '[rabbitmq_management].' >"$home/plugins"
    cat >"$home/rabbitmq.conf" <<END
listeners.tcp.1 = 127.0.0.1:$(port "$1" amqp)
listeners.ssl.1 = 127.0.0.1:$(port "$1" tls)
ssl_options.cacertfile = $CERTIFICATES/ca.pem
ssl_options.certfile = $CERTIFICATES/server.pem
ssl_options.keyfile = $CERTIFICATES/server.key
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = true
management.tcp.ip = 127.0.0.1
management.tcp.port = $(port "$1" management)
vm_memory_high_watermark.absolute = 1GB
disk_free_limit.absolute = 50MB
collect_statistics_interval = 1000
log.console = true
log.console.level = info
log.file = false
$2
${RABBITMQ_EXTRA_CONF:-}
END
    (
        rabbitmq_settings "$1"
        launch "$1" main "$(rabbitmq_bin)/rabbitmq-server"
    )
}
rabbitmq_ready() { rabbitmq_accepts rabbitmq; }
rabbitmq_accepts() { # rabbitmq_accepts SERVER
    grep -q 'Server startup complete' "$(folder "$1")/log" &&
        listening "$(port "$1" amqp)" && listening "$(port "$1" management)"
}
rabbitmq_after_stop() { kill_process rabbitmq epmd; }
rabbitmq_env() {
    echo "AMQP_URL=amqp://guest:guest@127.0.0.1:$(port rabbitmq amqp)/%2f"
    echo "AMQP_TLS_URL=amqps://guest:guest@127.0.0.1:$(port rabbitmq tls)/%2f"
    echo "RABBITMQ_MANAGEMENT_URL=http://guest:guest@127.0.0.1:$(port rabbitmq management)"
}

command_rabbitmqctl() {
    if [ -d "$DIR/rabbitmq1" ]; then rabbitmq_settings rabbitmq1; else rabbitmq_settings rabbitmq; fi
    exec "$(rabbitmq_bin)/rabbitmqctl" "$@"
}
