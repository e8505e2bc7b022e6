# shellcheck shell=bash
# MariaDB and MySQL. Sourced by tests/services.

mysql_packages() { echo mariadb-server mariadb-client; }
mysql_bin() { if from_conda mysql; then echo "$(conda_bin mysql)/mysqld"; else command -v mariadbd; fi; }
mysql_installed() { [ -x "$(mysql_bin)" ] && command -v mariadb-install-db >/dev/null && command -v mariadb >/dev/null; }
mysql_ports() { echo sql; }
mysql_client() {
    mariadb --no-defaults --protocol=tcp --connect-timeout=5 -h 127.0.0.1 -P "$(port mysql sql)" -u root "$@"
}
mysql_initialise() { # mysql_initialise OPTION...: creates the directory `data`
    local options=(--no-defaults --user="$(id -un)" --tmpdir="$PWD/tmp" "$@") empty
    if from_conda mysql; then # initializing takes ten seconds, so it is done once and copied
        empty=$(conda_folder mysql)/empty
        printf '%s\n' 'CREATE USER root@127.0.0.1;' 'GRANT ALL ON *.* TO root@127.0.0.1 WITH GRANT OPTION;' >init.sql
        fill "$empty" "$(mysql_bin)" "${options[@]}" --datadir="$empty.part" --initialize-insecure --init-file="$PWD/init.sql" &&
            cp -r "$empty" data && rm data/auto.cnf # auto.cnf holds the server's identity
    else
        mariadb-install-db "${options[@]}" --datadir="$PWD/data" --skip-test-db --auth-root-authentication-method=normal
    fi
}
mysql_start() {
    local home own=() disk=(--loose-debug-no-sync --loose-innodb-flush-method=nosync --innodb-log-file-size=16M)
    if from_conda mysql; then
        own=('mysqlx = off' 'collation-server = utf8mb4_0900_ai_ci') # no second port; the collation of Oracle's build
        disk=(--innodb-flush-method=nosync --innodb-doublewrite=off --innodb-redo-log-capacity=32M)
        [ "${SERVICES_DURABLE:-0}" = 1 ] || own+=(skip-log-bin 'sync-binlog = 0') # MariaDB's defaults
    fi
    [ "${SERVICES_DURABLE:-0}" != 1 ] || disk=()
    if requires_tls; then
        own+=("ssl-ca = $CERTIFICATES/ca.pem" "ssl-cert = $CERTIFICATES/server.pem"
            "ssl-key = $CERTIFICATES/server.key")
    elif from_conda mysql; then
        own+=("tls-version = ''")
    else
        own+=(skip-ssl)
    fi
    home=$(folder mysql)
    # Socket paths have a length limit. The tests connect over TCP.
    [ ${#home} -le 100 ] || fail "the path $home is too long for the server's socket" "use a DIR with a shorter path"
    mkdir -p "$home/tmp" # at startup, a server deletes all temporary tables here, including other servers'
    if [ ! -e "$home/initialised" ]; then
        rm -rf "$home/data"
        mysql_initialise "${disk[@]}" >>"$home/log" 2>&1 </dev/null || fail "mysql could not make its data folder" "tail $home/log"
        : >"$home/initialised"
    fi
    rm -f "$home/socket.lock" # MySQL mistakes a killed server that has not been reaped for a running one
    # The last line wins, so the extra settings can override these.
    cat >"$home/my.cnf" <<END
[mysqld]
user = $(id -un)
datadir = $home/data
tmpdir = $home/tmp
bind-address = 127.0.0.1
port = $(port mysql sql)
socket = $home/socket
pid-file = $home/data/server.pid
skip-name-resolve
character-set-server = utf8mb4
max-connections = 500
innodb-buffer-pool-size = 64M
innodb-use-native-aio = 0
$(printf '%s\n' "${own[@]}")
${MYSQL_EXTRA_CONF:-}
END
    launch mysql main "$(mysql_bin)" --defaults-file="$home/my.cnf" "${disk[@]}"
}
mysql_ready() {
    mysql_client -e "CREATE DATABASE IF NOT EXISTS inbox;
        CREATE USER IF NOT EXISTS inbox@127.0.0.1 IDENTIFIED BY 'inbox' $(! requires_tls || echo REQUIRE X509);
        GRANT ALL ON *.* TO inbox@127.0.0.1 WITH GRANT OPTION"
}
mysql_env() { echo "MYSQL_URL=mysql://inbox:inbox@127.0.0.1:$(port mysql sql)/inbox"; }
