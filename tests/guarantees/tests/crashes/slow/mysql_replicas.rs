//! The check and `build()` say what a MariaDB or MySQL server with a binary log would lose.

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{TestDatabase as _, eventually};
use inbox_runtime::Inbox;
use inbox_runtime::admin::Admin;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::Durability;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::Tables;
use sqlx::{MySql, MySqlPool};

#[tokio::test(flavor = "multi_thread")]
async fn the_check_warns_and_a_new_installation_is_refused_until_commits_wait_for_the_replica() {
    let servers = ["log_bin = binlog\nsync_binlog = 1", "server_id = 2"]
        .map(|setting| OwnServer::start_with("mysql", "MYSQL_EXTRA_CONF", setting));
    let [primary, replica] = servers
        .each_ref()
        .map(|server| MySqlPool::connect_lazy(&server.url("MYSQL_URL")).unwrap());
    inbox_runtime::migrate(&primary).await.unwrap();
    let warns = async |text: &str| {
        let report = Admin::check(&primary, &Tables::default()).await.unwrap();
        report.warnings.concat().contains(text)
    };
    assert!(!warns("a failover").await, "there is no replica yet");

    let is_mariadb = MySql::number(&primary, "SELECT VERSION() LIKE '%MariaDB%'").await == 1;
    let (change, source, follower) = if is_mariadb {
        ("CHANGE", "master", "slave")
    } else {
        for (pool, role) in [(&primary, "source"), (&replica, "replica")] {
            let install =
                format!("INSTALL PLUGIN rpl_semi_sync_{role} SONAME 'semisync_{role}.so'");
            MySql::run(pool, &install).await;
        }
        ("CHANGE REPLICATION", "source", "replica")
    };
    let port = primary.connect_options().get_port();
    let follow = format!(
        "SET GLOBAL rpl_semi_sync_{follower}_enabled = ON; \
         {change} {source} TO {source}_host = '127.0.0.1', {source}_port = {port}, {source}_user = 'root', \
         {source}_ssl = 0; START REPLICA IO_THREAD"
    );
    MySql::run(&replica, &follow).await;
    eventually("the check warns", || warns("a failover loses")).await;

    let relay = || Inbox::builder(primary.clone()).relay(MemoryBroker::new());
    let error = relay().build().await.unwrap_err().to_string();
    assert!(error.contains("AFTER_SYNC"), "{error}");

    let wait = format!(
        "SET GLOBAL rpl_semi_sync_{source}_wait_point = AFTER_SYNC, GLOBAL rpl_semi_sync_{source}_enabled = ON"
    );
    MySql::run(&primary, &wait).await;
    eventually("the warning ends", || async { !warns("a failover").await }).await;
    let ordinary = "CREATE USER plain@127.0.0.1 IDENTIFIED BY 'inbox'; GRANT ALL ON inbox.* TO plain@127.0.0.1";
    MySql::run(&primary, ordinary).await;
    let options = Clone::clone(&*primary.connect_options()).username("plain");
    let report = Admin::check(&MySqlPool::connect_lazy_with(options), &Tables::default()).await;
    let report = format!("{:?}", report.unwrap());
    assert!(!report.contains("failover"), "{report}");
    relay().build().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_that_are_not_flushed_are_refused_until_that_is_accepted() {
    let settings = "log_bin = binlog\ninnodb_flush_log_at_trx_commit = 0";
    let server = OwnServer::start_with("mysql", "MYSQL_EXTRA_CONF", settings);
    let pool = MySqlPool::connect_lazy(&server.url("MYSQL_URL")).unwrap();
    inbox_runtime::migrate(&pool).await.unwrap();
    let report = Admin::check(&pool, &Tables::default()).await.unwrap();
    let broker = MemoryBroker::new();
    let relay = || Inbox::builder(pool.clone()).relay(broker.clone());
    let refusal = relay().build().await.unwrap_err().to_string();
    for setting in ["sync_binlog = 0", "innodb_flush_log_at_trx_commit = 0"] {
        assert_eq!(report.warnings.concat().matches(setting).count(), 1);
        assert!(refusal.contains(setting), "{refusal}");
    }

    let has_alert = async |builder: inbox_runtime::InboxBuilder<MySql>| {
        let health = builder.build().await.unwrap().monitor().health();
        health.alerts.has(AlertKind::UnsafeSetup)
    };
    assert!(!has_alert(relay().durability(Durability::primary())).await);
    for setting in ["sync_binlog", "innodb_flush_log_at_trx_commit"] {
        assert!(has_alert(relay()).await, "{setting}");
        MySql::run(&pool, &format!("SET GLOBAL {setting} = 1")).await;
    }
    assert!(!has_alert(relay()).await);
}
