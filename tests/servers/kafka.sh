# shellcheck shell=bash
# Apache Kafka. Sourced by tests/services.

KAFKA_POM=$(dirname "$SELF")/servers/kafka/pom.xml

kafka_packages() { # only the missing ones; any Java installation works
    command -v java >/dev/null || echo default-jre-headless
    command -v mvn >/dev/null || echo maven
}
kafka_installed() { command -v java >/dev/null && [ -d "$(kafka_jars)" ]; }
kafka_jars() { cached kafka "$KAFKA_POM"; }
kafka_fetch() {
    local jars
    jars=$(kafka_jars)
    say "fetching the jars of Apache Kafka into $jars"
    fill "$jars" mvn -q -B -U -f "$KAFKA_POM" dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory="$jars.part" ||
        fail "Maven could not fetch the jars of Apache Kafka" \
            "give Maven a way to the central repository (~/.m2/settings.xml); its output is in $jars.log"
}
kafka_ports() { echo clients tls oauth controller; }
# These flags speed up startup, and leave CPU and memory for the tests.
KAFKA_JVM=(-Xmx384m -XX:+UseSerialGC -XX:TieredStopAtLevel=1)
kafka_new_id() { head -c 16 /dev/urandom | base64 | tr '+/' 'AB' | tr -d '=\n'; }
kafka_start() { kafka_serve kafka ''; }
kafka_serve() { # kafka_serve SERVER SETTINGS
    local home jars listeners flush=9223372036854775807
    home=$(folder "$1") jars=$(kafka_jars)
    listeners=PLAINTEXT://127.0.0.1:$(port "$1" clients),TLS://127.0.0.1:$(port "$1" tls)
    listeners+=,OAUTH://127.0.0.1:$(port "$1" oauth)
    cat "$CERTIFICATES"/server.{key,pem} >"$home/keystore.pem"
    [ "${SERVICES_DURABLE:-0}" != 1 ] || flush=1
    # The last line wins, so the extra settings can override these.
    cat >"$home/server.properties" <<END
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:$(port "$1" controller)
listeners=$listeners,CONTROLLER://127.0.0.1:$(port "$1" controller)
advertised.listeners=$listeners
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,TLS:SASL_SSL,OAUTH:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
listener.name.tls.sasl.enabled.mechanisms=SCRAM-SHA-512
listener.name.tls.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
listener.name.tls.ssl.client.auth=required
# Accepts unsigned JWTs. Any reauthentication limit makes a session end when its token expires.
listener.name.oauth.sasl.enabled.mechanisms=OAUTHBEARER
listener.name.oauth.oauthbearer.sasl.jaas.config=\
    org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub=broker;
listener.name.oauth.oauthbearer.connections.max.reauth.ms=3600000
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
allow.everyone.if.no.acl.found=true
super.users=User:ANONYMOUS
ssl.keystore.type=PEM
ssl.keystore.location=$home/keystore.pem
ssl.truststore.type=PEM
ssl.truststore.location=$CERTIFICATES/ca.pem
controller.listener.names=CONTROLLER
inter.broker.listener.name=PLAINTEXT
log.dirs=$home/data
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
group.initial.rebalance.delay.ms=0
group.min.session.timeout.ms=1000
log.cleaner.dedupe.buffer.size=8388608
log.flush.interval.messages=$flush
$2
${KAFKA_EXTRA_CONF:-}
END
    cat >"$home/log4j2.properties" <<'END'
appender.console.type=Console
appender.console.name=console
appender.console.layout.type=PatternLayout
appender.console.layout.pattern=%d %p %c: %m%n
rootLogger.level=INFO
rootLogger.appenderRef.console.ref=console
END
    local java=(java "${KAFKA_JVM[@]}" "-Dlog4j2.configurationFile=$home/log4j2.properties" -cp "$jars/*")
    if [ ! -e "$home/initialised" ]; then
        rm -rf "$home/data"
        [ -s "$home/cluster" ] || kafka_new_id >"$home/cluster"
        "${java[@]}" kafka.tools.StorageTool format -t "$(<"$home/cluster")" -c "$home/server.properties" \
            --add-scram 'SCRAM-SHA-512=[name=inbox,password=inbox]' >>"$home/log" 2>&1 </dev/null ||
            fail "Kafka's storage could not be formatted" "tail $home/log; it needs Java 17: $(java -version 2>&1 | head -n 1)"
        : >"$home/initialised"
    fi
    launch "$1" main "${java[@]}" kafka.Kafka "$home/server.properties"
}
kafka_ready() { kafka_accepts kafka; }
kafka_accepts() { # kafka_accepts SERVER: looks for the last startup message; each start has a new log
    grep -q 'Kafka Server started' "$(folder "$1")/log" && listening "$(port "$1" clients)"
}
kafka_env() {
    echo "KAFKA_BROKERS=127.0.0.1:$(port kafka clients)"
    echo "KAFKA_OAUTH_BROKERS=127.0.0.1:$(port kafka oauth)"
    echo "KAFKA_TLS_BROKERS=127.0.0.1:$(port kafka tls)"
}
