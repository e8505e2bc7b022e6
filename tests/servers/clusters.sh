# shellcheck shell=bash
# RabbitMQ and Kafka with three nodes each. Sourced by tests/services.

for broker in rabbitmq kafka; do
    for node in "$broker"{1..3}; do
        eval "${node}_installed() { ${broker}_installed; }
            ${node}_ports() { ${broker}_ports; }
            ${node}_start() { ${broker}_serve $node \"\$(${broker}_cluster_conf $node)\"; }
            ${node}_ready() { ${broker}_accepts $node; }
            ${node}_env() { [ $node != ${broker}1 ] || ${broker}_cluster_env; }"
    done
done

prepare_nodes() { # prepare_nodes NODE...: each node's configuration has the ports of all
    local node
    for node in "$@"; do
        mkdir -p "$(folder "$node")"
        running "$node" || choose_ports "$node"
    done
}

# The Erlang name server is a server of its own, so that it outlives any node.
epmd_installed() { rabbitmq_installed; }
epmd_ports() { echo epmd; }
epmd_start() { launch_epmd epmd main; }
epmd_ready() { listening "$(port epmd epmd)"; }
epmd_env() { :; }

rabbitmq_cluster_conf() {
    local n
    echo 'cluster_partition_handling = pause_minority'
    echo 'cluster_formation.peer_discovery_backend = classic_config'
    for n in {1..3}; do echo "cluster_formation.classic_config.nodes.$n = $(rabbitmq_node_name "rabbitmq$n")"; done
}
rabbitmq_cluster_env() {
    local node urls=''
    for node in rabbitmq{1..3}; do urls+=,amqp://guest:guest@127.0.0.1:$(port "$node" amqp)/%2f; done
    echo "RABBITMQ_CLUSTER=${urls#,}"
}
start_rabbitmq_cluster() {
    prepare_nodes rabbitmq{1..3}
    [ -s "$DIR/rabbitmq1/.erlang.cookie" ] || erlang_cookie "$DIR"/rabbitmq{1..3}/.erlang.cookie
    for_each start_one "is up" epmd
    for_each start_one "is up" rabbitmq{1..3}
    (command_rabbitmqctl -q await_online_nodes 3) || fail "the nodes did not form a cluster" "see $DIR/rabbitmq1/log"
}

kafka_cluster_conf() { # kafka_cluster_conf NODE
    local n voters=''
    for n in {1..3}; do voters+=,$n@127.0.0.1:$(port "kafka$n" controller); done
    printf '%s\n' "node.id=${1#kafka}" "controller.quorum.voters=${voters#,}" \
        default.replication.factor=3 offsets.topic.replication.factor=3 min.insync.replicas=2
}
kafka_cluster_env() {
    local node brokers=''
    for node in kafka{1..3}; do brokers+=,127.0.0.1:$(port "$node" clients); done
    echo "KAFKA_CLUSTER=${brokers#,}"
}
start_kafka_cluster() {
    prepare_nodes kafka{1..3}
    [ -s "$DIR/kafka1/cluster" ] || kafka_new_id | tee "$DIR"/kafka{1..3}/cluster >/dev/null
    for_each start_one "is up" kafka{1..3}
}
