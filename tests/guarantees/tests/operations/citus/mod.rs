//! The layouts of the inbox's tables on Citus.
//!
//! `tests/run --citus` runs these tests on a cluster. Otherwise they use `stand_in.sql`, which makes a plain server
//! run the same migrations, checks and statements, but cannot show how Citus commits.

use std::net::TcpListener;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::citus::{self, Layout};
use inbox_guarantees::script::{Script, run};
use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, FORMAT, OrderPlaced, Running, Sandbox, TestDatabase as _,
    environment, eventually, from_orders, order,
};
use inbox_runtime::admin::{Admin, Filter, RerunRequest};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::extract::Tenant;
use inbox_runtime::middleware::{Handled, HandlerCall};
use inbox_runtime::monitor::{Alert, AlertKind, Condition};
use inbox_runtime::schema::{MigrationError, Tables, migrate_tables, migration_sql};
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, MessageId, Place, State, Tx, inbox_handler, migrate,
};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Postgres, Sqlite};

const DAY: Duration = Duration::from_hours(24);

/// Defines a handler that books its message under its tenant, and then follows the script.
macro_rules! booking {
    ($name:ident: $($option:tt)*) => {
        #[inbox_handler($($option)*)]
        async fn $name(
            _: OrderPlaced,
            tx: &mut Tx<Postgres>,
            id: MessageId,
            tenant: Tenant,
            State(script): State<Script>,
        ) -> Result<(), HandlerError> {
            let insert = format!("INSERT INTO bookings VALUES ('{}', '{id}')", tenant.as_str());
            tx.execute(AssertSqlSafe(insert)).await?;
            script.play(&id, tx).await
        }
    };
}
booking!(inline: consumer = "billing", max_attempts = 1);
booking!(stored: consumer = "archive", mode = "stored", order_by = "payload:/account");
booking!(timed: consumer = "timed", created_at = "header:created-at", isolation = "repeatable read");

fn is_cluster() -> bool {
    Layout::from_environment().is_some()
}

fn colocated() -> Tables {
    Tables::default().colocate_with("bookings")
}

/// A database with the distributed table `bookings`, and no inbox tables yet.
struct Cluster {
    sandbox: Sandbox<Postgres>,
    script: Script,
    /// The creation time of every message, three days ago.
    created_at: Duration,
}

impl Cluster {
    async fn new(tenant_type: &str) -> Self {
        let options = if is_cluster() {
            citus::empty_database().await
        } else {
            // Only a superuser can give a function a setting that the server does not know.
            let admin = environment("POSTGRES_ADMIN_URL");
            let pool = Sandbox::<Postgres>::on_server(&admin, &admin, 1).await.pool;
            Postgres::run(&pool, DROP_INBOX_TABLES).await;
            Postgres::run(&pool, include_str!("stand_in.sql")).await;
            // Like Citus, choose the shard anew for each execution.
            PgConnectOptions::clone(&pool.connect_options())
                .options([("plan_cache_mode", "force_custom_plan")])
        };
        let pool = PgPoolOptions::new()
            .max_connections(20)
            .connect_lazy_with(options);
        let cluster = Self {
            sandbox: Sandbox::on_pool(pool),
            script: Script::default(),
            created_at: (SystemTime::now() - 3 * DAY)
                .duration_since(UNIX_EPOCH)
                .unwrap(),
        };
        cluster
            .sandbox
            .run(&format!(
                "CREATE TABLE bookings (tenant {tenant_type}, id text)"
            ))
            .await;
        cluster
            .sandbox
            .run("SELECT create_distributed_table('bookings', 'tenant')")
            .await;
        cluster
    }

    async fn colocated() -> Self {
        let cluster = Self::new("bigint").await;
        migrate_tables(&cluster.sandbox.pool, &colocated())
            .await
            .unwrap();
        cluster
    }

    fn inbox(&self) -> InboxBuilder<Postgres> {
        self.sandbox
            .inbox()
            .tenant(Place::Header("tenant".into()))
            .state(self.script.clone())
            .retention(Retention::from(5 * DAY).purge(None))
            .poll_interval(Duration::from_millis(50))
    }

    fn message(&self, tenant: &str, id: &str) -> Envelope {
        order(id)
            .header("tenant", tenant.to_owned())
            .header("created-at", self.created_at.as_secs().to_string())
    }

    async fn deliver(&self, messages: &[(&str, &str)]) {
        for (tenant, id) in messages {
            self.sandbox.publish(self.message(tenant, id));
        }
        self.sandbox.until_acked().await;
        let open = "inbox_messages WHERE status IN ('pending', 'processing')";
        eventually("no message waits", || async {
            self.sandbox.count(open).await == 0
        })
        .await;
    }

    async fn bookings(&self) -> Vec<String> {
        self.sandbox
            .texts("SELECT concat(tenant, ':', id) FROM bookings ORDER BY tenant, id")
            .await
    }

    async fn refusal(&self) -> String {
        self.inbox()
            .register(inline::handler())
            .build()
            .await
            .unwrap_err()
            .to_string()
    }

    /// Makes the coordinator look for a worker node on `port`, in this database only. Returns the previous port.
    async fn move_worker(&self, port: u16) -> u16 {
        let node = "groupid = (SELECT max(groupid) FROM pg_dist_node)";
        let select = format!("SELECT nodeport::text FROM pg_dist_node WHERE {node}");
        let previous = self.sandbox.texts(&select).await[0].parse().unwrap();
        let update = format!("UPDATE pg_dist_node SET nodeport = {port} WHERE {node}");
        Postgres::run(&self.superuser(), &update).await;
        previous
    }

    fn superuser(&self) -> PgPool {
        if !is_cluster() {
            return self.sandbox.pool.clone();
        }
        let options = PgConnectOptions::clone(&self.sandbox.pool.connect_options());
        PgPool::connect_lazy_with(options.username("postgres"))
    }

    /// Returns `true` if `work` forces a two-phase commit. On a cluster, it must really prepare a transaction.
    async fn has_two_phases(&self, work: impl Future<Output = ()>) -> bool {
        if is_cluster() {
            // This lock keeps Citus from deleting its records of prepared transactions.
            let mut tx = self.superuser().begin().await.unwrap();
            tx.execute("SELECT recover_prepared_transactions()")
                .await
                .unwrap();
            let before = self.sandbox.count("pg_dist_transaction").await;
            work.await;
            return self.sandbox.count("pg_dist_transaction").await > before;
        }
        self.sandbox
            .run("INSERT INTO inbox_processed_messages_two_phase DEFAULT VALUES")
            .await;
        work.await;
        self.sandbox
            .count("inbox_processed_messages_two_phase")
            .await
            == 0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_or_an_outbox_row_on_the_coordinator_forces_two_phases() {
    let cluster = Cluster::new("bigint").await;
    let inbox = cluster
        .inbox()
        .register(inline::handler())
        .migrate_on_start();
    // It does not run, so that nothing else writes to the inbox's tables.
    let inbox = inbox.build().await.unwrap();
    let claim = async {
        _ = inbox
            .process(from_orders(cluster.message("7", "m-1")))
            .await
            .unwrap()
    };
    assert!(cluster.has_two_phases(claim).await);
    let publish = "BEGIN; INSERT INTO bookings VALUES (7, 'own'); INSERT INTO inbox_outbox \
        (message_id, destination, headers, payload, status) VALUES ('o-1', 'out', '{}', '', 'pending'); COMMIT";
    assert!(cluster.has_two_phases(cluster.sandbox.run(publish)).await);
    assert_eq!(cluster.bookings().await, ["7:m-1", "7:own"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handlers_write_to_a_plain_table_forces_two_phases() {
    let mut cluster = Cluster::colocated().await;
    cluster.sandbox.run("CREATE TABLE audit (id text)").await;
    cluster.script = Script::default().always("m-1", [run("INSERT INTO audit VALUES ('m-1')")]);
    let inbox = cluster
        .inbox()
        .register(inline::handler())
        .build()
        .await
        .unwrap();
    let claim = async {
        _ = inbox
            .process(from_orders(cluster.message("7", "m-1")))
            .await
            .unwrap()
    };
    assert!(cluster.has_two_phases(claim).await);
    assert_eq!(cluster.bookings().await, ["7:m-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_colocated_message_needs_only_the_shard_of_its_tenant() {
    let cluster = Cluster::colocated().await;
    let inbox = cluster
        .inbox()
        .register(inline::handler())
        .register(timed::handler());
    let inbox = inbox.concurrency(1).build().await.unwrap();
    let work = async {
        let _running = Running::start(inbox);
        cluster.deliver(&[("7", "m-1")]).await;
        cluster
            .deliver(&[("7", "m-1"), ("7", "m-2"), ("7", "m-3")])
            .await;
    };
    if is_cluster() {
        assert!(!cluster.has_two_phases(work).await);
    } else {
        // Partitions stand in for shards, and the other one is unavailable.
        let shards = "ALTER TABLE inbox_processed_messages RENAME TO other_shard;
            CREATE TABLE inbox_processed_messages (LIKE other_shard INCLUDING ALL) PARTITION BY LIST (tenant);
            CREATE TABLE own_shard PARTITION OF inbox_processed_messages FOR VALUES IN (7);
            ALTER TABLE inbox_processed_messages ATTACH PARTITION other_shard DEFAULT";
        cluster.sandbox.run(shards).await;
        let mut tx = cluster.sandbox.pool.begin().await.unwrap();
        tx.execute("LOCK other_shard").await.unwrap();
        work.await;
    }
    assert_eq!(
        cluster.bookings().await,
        ["7:m-1", "7:m-1", "7:m-2", "7:m-2", "7:m-3", "7:m-3"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_layouts_and_settings_are_refused_with_a_remedy_that_works() {
    let mut cluster = Cluster::new("bigint").await;
    cluster
        .sandbox
        .run(
            &migration_sql::<Postgres>(&Tables::default())
                .unwrap()
                .concat(),
        )
        .await;
    assert!(cluster.refusal().await.contains("run `inbox migrate`"));

    cluster
        .sandbox
        .run("SELECT create_distributed_table('inbox_processed_messages', 'message_id')")
        .await;
    cluster
        .sandbox
        .run("SELECT citus_add_local_table_to_metadata('inbox_attempts')")
        .await;
    migrate(&cluster.sandbox.pool).await.unwrap();
    let refusal = cluster.refusal().await;
    assert!(
        refusal.contains(r#"["inbox_attempts", "inbox_processed_messages"]"#),
        "{refusal}"
    );
    for table in ["inbox_attempts", "inbox_processed_messages"] {
        cluster
            .sandbox
            .run(&format!("SELECT undistribute_table('{table}')"))
            .await;
    }
    assert!(cluster.refusal().await.contains("run `inbox migrate`"));
    let running = cluster
        .inbox()
        .register(inline::handler())
        .migrate_on_start()
        .start()
        .await;
    cluster.deliver(&[("7", "m-1"), ("7", "m-1")]).await;
    assert_eq!(cluster.bookings().await, ["7:m-1"]);
    running.stop().await;

    cluster
        .sandbox
        .run("CREATE SCHEMA sharded; SELECT citus_schema_distribute('sharded')")
        .await;
    let migrated =
        migrate_tables(&cluster.sandbox.pool, &Tables::default().schema("sharded")).await;
    assert!(matches!(
        migrated,
        Err(MigrationError::DistributedSchema { .. })
    ));

    let options = PgConnectOptions::clone(&cluster.sandbox.pool.connect_options());
    let database = options.get_database().unwrap();
    cluster.sandbox.run(&format!("SELECT run_command_on_workers('ALTER DATABASE {database} SET synchronous_commit = off')")).await;
    let settings = [
        ("citus.propagate_set_commands", "local"),
        ("synchronous_commit", "off"),
    ];
    cluster.sandbox.pool = PgPool::connect_lazy_with(options.clone().options(settings));
    let refusal = cluster.refusal().await;
    assert!(refusal.contains("off on the worker node"), "{refusal}");
    for (name, value) in settings {
        assert!(refusal.contains(&format!("{name} = {value}")), "{refusal}");
    }

    if is_cluster() {
        let worker: PgConnectOptions = citus::admin_urls()[1].parse().unwrap();
        cluster.sandbox.pool = PgPool::connect_lazy_with(options.port(worker.get_port()));
    } else {
        cluster
            .sandbox
            .run("UPDATE pg_dist_local_group SET groupid = 1")
            .await;
    }
    assert!(
        cluster
            .refusal()
            .await
            .contains("connect the pool to the coordinator")
    );
    assert!(matches!(
        migrate(&cluster.sandbox.pool).await,
        Err(MigrationError::NotCoordinator)
    ));
}

#[tokio::test]
async fn colocation_is_refused_without_citus() {
    let sandbox = Sqlite::fresh(1).await;
    let migrated = migrate_tables(&sandbox.pool, &colocated()).await;
    assert!(matches!(migrated, Err(MigrationError::NoCitus)));
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_survive_their_distribution_until_they_expire() {
    let cluster = Cluster::new("text").await;
    let inbox = || {
        let retention = Retention::from(5 * DAY)
            .purge(None)
            .partitioned(Partitions::Daily);
        let inbox = cluster.inbox().retention(retention).migrate_on_start();
        inbox.register(timed::handler()).register(stored::handler())
    };
    let running = inbox().start().await;
    cluster.deliver(&[("a", "m-1")]).await;
    running.stop().await;
    cluster.sandbox.run("DELETE FROM inbox_messages").await;

    // First as another migration tool would do it, and then again at startup.
    for script in &migration_sql::<Postgres>(&colocated()).unwrap()[FORMAT as usize..] {
        cluster.sandbox.run(script).await;
    }
    for table in ["inbox_processed_messages", "inbox_partitioned_claims"] {
        cluster
            .sandbox
            .run(&format!("SELECT undistribute_table('{table}')"))
            .await;
    }
    let _running = inbox().tables(colocated()).start().await;
    cluster
        .deliver(&[("a", "m-1"), ("b", "m-1"), ("b", "m-1")])
        .await;
    assert_eq!(
        cluster.bookings().await,
        ["a:m-1", "a:m-1", "b:m-1", "b:m-1"]
    );
    assert_eq!(cluster.sandbox.count("inbox_messages").await, 1);
    let places = "SELECT tenant FROM inbox_partitioned_claims UNION ALL SELECT tenant FROM inbox_processed_messages \
        ORDER BY 1";
    assert_eq!(cluster.sandbox.texts(places).await, ["a", "a", "b", "b"]);

    cluster
        .sandbox
        .run("UPDATE inbox_consumers SET processed_retention_secs = 3600")
        .await;
    cluster
        .sandbox
        .run("UPDATE inbox_processed_messages SET received_at = '2020-01-01' WHERE tenant = 'a'")
        .await;
    let admin = Admin::open(cluster.sandbox.pool.clone(), &Tables::default())
        .await
        .unwrap()
        .as_operator("ada");
    admin
        .purge(&Filter::new().all_consumers(), drop)
        .await
        .unwrap();
    assert_eq!(cluster.sandbox.texts(places).await, ["b"]);
    cluster.deliver(&[("b", "m-1")]).await;
    assert_eq!(cluster.sandbox.count("bookings").await, 4);

    let request = RerunRequest::new("fix-1", "the VAT was wrong");
    let (messages, archive) = (admin.messages(), Filter::new().consumer("archive"));
    messages.rerun(&archive, request, drop).await.unwrap();
    cluster.deliver(&[("b", "m-1")]).await;
    assert_eq!(cluster.sandbox.count("bookings").await, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_does_not_fit_the_column_fails_only_its_handler() {
    let uuid = "0198c0de-0000-7000-8000-00000000abcd";
    for (tenant_type, valid) in [("integer", "2147483647"), ("uuid", uuid)] {
        let cluster = Cluster::new(tenant_type).await;
        let inbox = cluster.inbox().tables(colocated()).migrate_on_start();
        let _running = inbox.register(inline::handler()).start().await;
        cluster
            .deliver(&[("2147483648", "m-1"), ("acme", "m-1"), (valid, "m-1")])
            .await;
        assert_eq!(cluster.bookings().await, [format!("{valid}:m-1")]);
        assert_eq!(
            cluster
                .sandbox
                .texts("SELECT tenant::text FROM inbox_processed_messages")
                .await,
            [valid]
        );
        assert_eq!(cluster.sandbox.count("inbox_dead_letters").await, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_a_worker_node_refuses_is_dead_lettered_with_its_cause() {
    let mut cluster = Cluster::colocated().await;
    cluster
        .sandbox
        .run("ALTER TABLE bookings ADD CONSTRAINT once UNIQUE (tenant, id) INITIALLY DEFERRED")
        .await;
    cluster.script =
        Script::default().always("m-1", [run("INSERT INTO bookings VALUES (7, 'm-1')")]);
    let inbox = cluster
        .inbox()
        .register(inline::handler())
        .build()
        .await
        .unwrap();
    for _ in 0..2 {
        _ = inbox
            .process(from_orders(cluster.message("7", "m-1")))
            .await
            .unwrap();
    }
    assert_eq!(
        cluster
            .sandbox
            .count("inbox_dead_letters WHERE failure LIKE '%unique constraint%'")
            .await,
        1
    );
    assert_eq!(cluster.sandbox.count("bookings").await, 0);
}

/// The guide's recipe for row-level security.
async fn with_tenant(
    mut call: HandlerCall<'_, Postgres>,
) -> Result<Handled<'_, Postgres>, HandlerError> {
    // SET takes no parameters, so let the server quote the tenant.
    let set: String = sqlx::query_scalar("SELECT format('SET LOCAL app.tenant = %L', $1)")
        .bind(call.extract::<Tenant>()?.as_str())
        .fetch_one(call.tx())
        .await?;
    for statement in ["SET LOCAL citus.propagate_set_commands = 'local'", &set] {
        call.tx().execute(AssertSqlSafe(statement)).await?;
    }
    call.run().await
}

#[tokio::test(flavor = "multi_thread")]
async fn middleware_can_send_its_settings_to_the_worker_nodes_and_gets_none_of_ours() {
    let mut cluster = Cluster::colocated().await;
    let steps = [
        "SELECT current_setting('app.tenant') || ' ' || current_setting('lock_timeout') FROM bookings WHERE tenant = 7",
    ];
    cluster.script = Script::default().always("m-1", steps.map(run));
    let _running = cluster
        .inbox()
        .middleware(with_tenant)
        .register(stored::handler())
        .start()
        .await;
    cluster.deliver(&[("7", "m-1")]).await;
    assert_eq!(cluster.script.answers("m-1"), ["7 0"]);
    assert_eq!(cluster.bookings().await, ["7:m-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fence_notices_a_handler_that_began_another_transaction() {
    let mut cluster = Cluster::colocated().await;
    cluster.script = Script::default().always("m-1", [run("ROLLBACK AND CHAIN")]);
    let _running = cluster.inbox().register(inline::handler()).start().await;
    cluster.deliver(&[("7", "m-1")]).await;
    assert_eq!(
        cluster
            .sandbox
            .count("inbox_dead_letters WHERE failure LIKE '%ended the inbox%'")
            .await,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_after_the_snapshot_of_the_coordinator_does_not_let_a_copy_run() {
    let cluster = Cluster::colocated().await;
    let _running = cluster.inbox().register(timed::handler()).start().await;
    cluster.deliver(&[("7", "m-1")]).await;
    cluster
        .sandbox
        .run("UPDATE inbox_consumers SET processed_retention_secs = 3600")
        .await;

    let mut purge = cluster.sandbox.pool.begin().await.unwrap();
    purge.execute("LOCK inbox_consumers").await.unwrap();
    cluster.sandbox.publish(cluster.message("7", "m-1"));
    let waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock' \
        AND query LIKE '%inbox_claim_timed%'";
    eventually("the claim waits", || async {
        cluster.sandbox.count(waiting).await > 0
    })
    .await;
    purge
        .execute("DELETE FROM inbox_processed_messages WHERE tenant = 7")
        .await
        .unwrap();
    purge
        .execute("UPDATE inbox_consumers SET watermark = now() - interval '1 hour'")
        .await
        .unwrap();
    purge.commit().await.unwrap();
    cluster.deliver(&[]).await;
    assert_eq!(cluster.bookings().await, ["7:m-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_message_waits_until_the_worker_node_has_committed_the_previous_one() {
    let cluster = Cluster::colocated().await;
    // Like a transaction that is still prepared, this one holds the key on the tenant's node.
    let mut previous = cluster.sandbox.pool.begin().await.unwrap();
    let lock = r"SELECT inbox_processed_messages_lock_keys('archive', ARRAY[E'acc-1\x1F7\x1F']), count(*)
        FROM bookings WHERE tenant = 7";
    previous.execute(lock).await.unwrap();
    let running = cluster.inbox().register(stored::handler()).start().await;
    let monitor = running.monitor();
    cluster.sandbox.publish(cluster.message("7", "m-2"));
    eventually("the message was tried", || async {
        monitor.total().in_progress_elsewhere + monitor.total().processed > 0
    })
    .await;
    assert_eq!(cluster.sandbox.count("bookings").await, 0);
    previous.commit().await.unwrap();
    cluster.deliver(&[]).await;
    assert_eq!(cluster.bookings().await, ["7:m-2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_names_a_frozen_worker_node_until_it_is_back() {
    let cluster = Cluster::colocated().await;
    let inbox = cluster
        .inbox()
        .register(inline::handler())
        .report_interval(Duration::from_millis(100));
    let inbox = inbox.build().await.unwrap();
    let monitor = inbox.monitor();

    // Other tests share the real nodes. Like a frozen server, this socket lets clients connect and never responds.
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = frozen.local_addr().unwrap();
    let port = cluster.move_worker(address.port()).await;
    let names_node = |alert: &Alert| {
        alert.kind == AlertKind::DatabaseNodeDown
            && alert.detail.to_string().contains(&address.to_string())
    };
    let admin = Admin::open(cluster.sandbox.pool.clone(), &Tables::default())
        .await
        .unwrap();
    let status = Box::pin(admin.status()).await.unwrap();
    assert!(status.alerts.iter().any(names_node), "{status:?}");
    assert!(status.tables.is_empty(), "{status:?}");
    let _running = Running::start(inbox);
    eventually("the process names the node", || async {
        monitor.health().alerts.iter().any(names_node)
    })
    .await;

    drop(frozen);
    cluster.move_worker(port).await;
    eventually("the alert clears", || async {
        let status = Box::pin(admin.status()).await.unwrap();
        !status
            .alerts
            .iter()
            .chain(&monitor.health().alerts)
            .any(names_node)
    })
    .await;
    cluster.deliver(&[("7", "m-1"), ("7", "m-1")]).await;
    assert_eq!(cluster.bookings().await, ["7:m-1"]);
}

/// Without a cluster, the only server takes the place of the worker nodes.
#[tokio::test(flavor = "multi_thread")]
async fn messages_wait_at_no_cost_while_the_worker_nodes_are_read_only() {
    let workers = match is_cluster() {
        true => citus::admin_urls().split_off(1),
        false => vec![environment("POSTGRES_ADMIN_URL")],
    };
    for tables in [Tables::default(), colocated()] {
        let cluster = Cluster::new("bigint").await;
        migrate_tables(&cluster.sandbox.pool, &tables)
            .await
            .unwrap();
        let name = cluster
            .sandbox
            .texts("SELECT current_database()::text")
            .await
            .concat();
        let set_read_only = async |value| {
            for url in &workers {
                let node = Sandbox::on_pool(PgPool::connect_lazy(url).unwrap());
                let alter = format!(
                    "SET citus.enable_ddl_propagation = off; \
                     ALTER DATABASE {name} SET default_transaction_read_only = {value}"
                );
                node.run(&alter).await;
                let end = format!(
                    "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity \
                     WHERE datname = '{name}' AND backend_type = 'client backend'"
                );
                node.run(&end).await;
            }
        };
        // A first start would wait to record its build, and not try the message.
        let inbox = || cluster.inbox().register(inline::handler());
        let first = inbox().start().await;
        first.until_ready().await;
        first.stop().await;
        let inbox = inbox().build().await.unwrap();
        set_read_only("on").await;
        let running = Running::start(inbox);
        cluster.sandbox.publish(cluster.message("1", "m-1"));
        let monitor = running.monitor();
        eventually("the inbox has tried", || async {
            // The coordinator can still park the message, and it is then acked.
            assert_eq!(
                (monitor.total().processed, monitor.total().failures),
                (0, 0)
            );
            monitor.total().infrastructure >= 4
                || matches!(monitor.health().database, Condition::Down { .. })
        })
        .await;

        set_read_only("off").await;
        eventually("the message is processed", || async {
            monitor.total().processed == 1
        })
        .await;
        cluster.sandbox.until_acked().await;
        running.stop().await;
        assert_eq!(cluster.bookings().await, ["1:m-1"]);
    }
}
