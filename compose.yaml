# The servers for the first tier of tests, for machines where `tests/run` cannot install them:
#
#   docker compose up --wait
#   set -a; . tests/servers/compose.env; set +a
#   cargo nextest run --all-features -p inbox-core -p inbox-runtime -p inbox-guarantees
#   docker compose down --volumes
#
# Versions, accounts and settings follow `tests/services`. Needs Docker Compose 2.23.1 or later.
name: inbox

x-healthcheck: &healthcheck
  interval: 2s
  timeout: 30s
  retries: 90

services:
  postgres:
    image: postgres:15
    shm_size: 1g # PostgreSQL keeps the statistics of the many test databases here.
    command: >-
      postgres -c max_connections=500 -c max_prepared_transactions=20 -c fsync=off -c full_page_writes=off
      -c autovacuum=off
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
      POSTGRES_INITDB_ARGS: --locale=C.UTF-8
    configs:
      - { source: postgres-accounts, target: /docker-entrypoint-initdb.d/accounts.sql }
    ports: ["127.0.0.1:15432:5432"]
    healthcheck:
      <<: *healthcheck
      test: pg_isready -h 127.0.0.1 -U postgres

  pgbouncer:
    build:
      dockerfile_inline: |
        FROM debian:12-slim
        RUN apt-get update && apt-get install -y --no-install-recommends pgbouncer
      context: tests/servers/sqs # The build copies nothing, so any small directory will do.
    command: /usr/sbin/pgbouncer /etc/inbox/pgbouncer.ini
    user: nobody
    configs:
      - { source: pgbouncer, target: /etc/inbox/pgbouncer.ini }
      - { source: pgbouncer-users, target: /etc/inbox/users }
    ports: ["127.0.0.1:16432:6432"]
    depends_on:
      postgres: { condition: service_healthy }

  mysql:
    image: mariadb:10.11
    command: --character-set-server=utf8mb4 --max-connections=500 --innodb-flush-log-at-trx-commit=2
    environment:
      MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1"
    configs:
      - { source: mysql-accounts, target: /docker-entrypoint-initdb.d/accounts.sql }
    ports: ["127.0.0.1:13306:3306"]
    healthcheck:
      <<: *healthcheck
      test: healthcheck.sh --connect --innodb_initialized

  rabbitmq:
    image: rabbitmq:3.10-management
    configs:
      - { source: rabbitmq, target: /etc/rabbitmq/conf.d/zz-inbox.conf }
    ports: ["127.0.0.1:15670:5672", "127.0.0.1:15669:15672"]
    healthcheck:
      <<: *healthcheck
      # Avoid rabbitmq-diagnostics: as root it can create the cookie file first, which the server then cannot read.
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/5672 && : </dev/tcp/127.0.0.1/15672"]

  kafka:
    image: apache/kafka:4.4.0
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@127.0.0.1:19093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENERS: PLAINTEXT://:19092,OAUTH://:19094,CONTROLLER://127.0.0.1:19093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://127.0.0.1:19092,OAUTH://127.0.0.1:19094
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,OAUTH:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_LISTENER_NAME_OAUTH_SASL_ENABLED_MECHANISMS: OAUTHBEARER
      KAFKA_LISTENER_NAME_OAUTH_OAUTHBEARER_SASL_JAAS_CONFIG: >-
        org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required
        unsecuredLoginStringClaim_sub=broker;
      KAFKA_LISTENER_NAME_OAUTH_OAUTHBEARER_CONNECTIONS_MAX_REAUTH_MS: 3600000
      KAFKA_AUTHORIZER_CLASS_NAME: org.apache.kafka.metadata.authorizer.StandardAuthorizer
      KAFKA_ALLOW_EVERYONE_IF_NO_ACL_FOUND: "true"
      KAFKA_SUPER_USERS: User:ANONYMOUS
      KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS: 1
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_NUM_PARTITIONS: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: 0
      KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS: 1000
    ports: ["127.0.0.1:19092:19092", "127.0.0.1:19094:19094"]
    healthcheck:
      <<: *healthcheck
      test: /opt/kafka/bin/kafka-topics.sh --bootstrap-server 127.0.0.1:19092 --list

  nats:
    image: nats:2.9-alpine
    command: nats-server --config /etc/inbox/nats.conf
    configs:
      - { source: nats, target: /etc/inbox/nats.conf }
    ports: ["127.0.0.1:14222:4222"]
    healthcheck:
      <<: *healthcheck
      test: wget -q -O /dev/null http://127.0.0.1:8222/healthz

  redis:
    image: redis:7.0
    command: redis-server --appendonly yes --save ""
    ports: ["127.0.0.1:16379:6379"]
    healthcheck:
      <<: *healthcheck
      test: redis-cli ping

  sqs:
    build:
      context: tests/servers/sqs
      dockerfile_inline: |
        FROM python:3.11-slim
        COPY requirements.txt .
        RUN pip install --no-deps -r requirements.txt
    command: python -m ministack
    environment:
      BIND_HOST: 0.0.0.0
      MINISTACK_HOST: 127.0.0.1
      GATEWAY_PORT: 14566
      SERVICES: sqs,sns
      IOT_MTLS_ENABLED: 0
      SFTP_ENABLED: 0
      LOG_LEVEL: WARNING
    ports: ["127.0.0.1:14566:14566"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/14566"]

configs:
  postgres-accounts:
    content: |
      CREATE ROLE inbox LOGIN CREATEDB CREATEROLE PASSWORD 'inbox';
      CREATE DATABASE inbox OWNER inbox;
  pgbouncer:
    content: |
      [databases]
      * = host=postgres port=5432
      [pgbouncer]
      listen_addr = 0.0.0.0
      listen_port = 6432
      unix_socket_dir =
      auth_type = trust
      auth_file = /etc/inbox/users
      admin_users = inbox
      pool_mode = transaction
      default_pool_size = 2
      ignore_startup_parameters = extra_float_digits
  pgbouncer-users:
    content: |
      "inbox" "inbox"
  mysql-accounts:
    content: |
      CREATE DATABASE inbox;
      CREATE USER inbox IDENTIFIED BY 'inbox';
      GRANT ALL ON *.* TO inbox WITH GRANT OPTION;
  rabbitmq:
    content: |
      collect_statistics_interval = 1000
      management_agent.disable_metrics_collector = false
  nats:
    content: |
      http: 8222
      authorization {
          users: [
              { user: inbox, password: inbox }
              { user: reader, password: reader, permissions: { publish: { deny: "$$JS.API.STREAM.>" } } }
              { user: billing, password: billing, permissions: { subscribe: "_INBOX_billing.>" } }
              { user: stranger, password: stranger, permissions: { publish: { deny: "$$JS.API.CONSUMER.MSG.NEXT.>" } } }
          ]
      }
      jetstream { store_dir: /tmp/nats, max_memory_store: 256MB, max_file_store: 2GB }
