//! Handwritten tables are rejected with a single problem if they would break the guarantee, and accepted otherwise.

use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, EventLog, OrderPlaced, Running, Sandbox, TestDatabase,
    bill, environment, on_each_database, order, unique,
};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::BuildError;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{HandlerError, Inbox, MessageId, SourceConfig, Tx, inbox_handler};
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions};
use sqlx::postgres::PgConnectOptions;
use sqlx::{Executor as _, MySql, Pool, Postgres, Sqlite};

use Change::{Edit, Then};

/// A difference from the published schema.
#[derive(Debug, Clone, Copy)]
enum Change {
    /// Replaces the first occurrence of a text in the published SQL.
    Edit(&'static str, &'static str),
    /// Runs after the published SQL. `CLAIMS` stands for the claims table.
    Then(&'static str),
}

/// A list of changes, and a fragment of the one problem that they cause.
type Case = (&'static [Change], &'static str);

const KEY: &str = "PRIMARY KEY (message_id, consumer_name)";
const NO_KEY: Change = Edit(KEY, "CHECK (1 = 1)");
const SECURED: Change =
    Then("ALTER TABLE CLAIMS ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY");
const PARTIAL_KEY: Change = Then(
    "CREATE UNIQUE INDEX k ON CLAIMS (message_id, consumer_name) WHERE message_type IS NOT NULL",
);

#[rustfmt::skip]
const REFUSED_EVERYWHERE: &[Case] = &[
    (&[NO_KEY], "\"inbox_processed_messages\" has no unique key on (message_id, consumer_name)"),
    (&[NO_KEY, Then("CREATE INDEX k ON CLAIMS (message_id, consumer_name)")], "has no unique key"),
    (&[NO_KEY, NO_KEY, Then("CREATE UNIQUE INDEX k ON CLAIMS (message_id, consumer_name)")], "\"inbox_attempts\" has no unique key"),
    (&[Edit("UNIQUE (message_id, consumer_name)", "CHECK (1 = 1)")], "\"inbox_messages\" has no unique key"),
    (&[Edit("NOT NULL UNIQUE", "NOT NULL")], "\"inbox_dead_letters\" has no unique key on (entry_key)"),
    (&[Edit(KEY, "PRIMARY KEY (message_id)")], "is on (message_id)"),
    (&[Edit(KEY, "PRIMARY KEY (message_id, consumer_name, received_at)")], "is on (message_id, consumer_name, received_at)"),
    (&[Then("CREATE UNIQUE INDEX k ON CLAIMS (payload_hash)")], "\"k\" that is on (payload_hash)"),
    (&[Then("CREATE UNIQUE INDEX k ON inbox_messages (message_id)")], "\"k\" that is on (message_id)"),
    (&[Edit("payload_hash", "tenant INT NOT NULL, payload_hash")], "column tenant"),
    (&[Edit(", correlation_id", " NOT NULL, correlation_id")], "message_type that is NOT NULL"),
    (&[Edit("DEFAULT 'pending'", "DEFAULT 'done'")], "the default 'pending'"),
    (&[Edit("DEFAULT 'pending'", "")], "status without a default"),
    (&[Then("ALTER TABLE CLAIMS RENAME TO other; CREATE VIEW CLAIMS AS SELECT * FROM other")], "view"),
    (&[Edit("UNIQUE (message_id, consumer_name)",
        "booking BIGINT, UNIQUE (message_id, consumer_name), FOREIGN KEY (booking) REFERENCES ledger (id) ON DELETE CASCADE")],
        "ON DELETE CASCADE"),
];

const HARMLESS_EVERYWHERE: &[Change] = &[
    Edit(
        "payload_hash",
        "note TEXT, tenant INT NOT NULL DEFAULT 1, payload_hash",
    ),
    Edit(KEY, "UNIQUE (consumer_name, message_id)"),
    Then("CREATE UNIQUE INDEX wider ON CLAIMS (tenant, message_id, consumer_name)"),
    Then("CREATE INDEX plain ON CLAIMS (payload_hash)"),
];

trait ByHand: TestDatabase {
    const FOLDER: &str;
    const REFUSED: &[Case];
    const HARMLESS: &[Change];
}

#[rustfmt::skip]
impl ByHand for Postgres {
    const FOLDER: &str = "postgres";
    const REFUSED: &[Case] = &[
        (&[NO_KEY, PARTIAL_KEY], "only some rows"),
        (&[Edit(KEY, "PRIMARY KEY (message_id, consumer_name) DEFERRABLE")], "is deferrable"),
        (&[Then("ALTER TABLE CLAIMS ADD UNIQUE (message_id, consumer_name) DEFERRABLE")], "is deferrable"),
        (&[NO_KEY, Then("CREATE UNIQUE INDEX k ON CLAIMS (message_id) INCLUDE (consumer_name)")], "is on (message_id)"),
        (&[Then("CREATE UNIQUE INDEX k ON CLAIMS (lower(message_id), consumer_name)")], "lower(message_id)"),
        (&[Then("ALTER TABLE CLAIMS ADD EXCLUDE (message_id WITH =)")], "exclusion"),
        (&[Edit("message_id text", "message_id varchar(36)")], "character varying(36)"),
        (&[Edit("message_id text", "message_id char(255)")], "character(255)"),
        (&[Then("ALTER TABLE inbox_attempts ALTER message_id TYPE uuid USING NULL")], "type uuid"),
        (&[Edit("payload bytea", "payload jsonb")], "make it bytea"),
        (&[Edit("timestamptz", "timestamp")], "make it timestamptz"),
        (&[Edit("statement_timestamp()", "'now'")], "the default (statement_timestamp())"),
        (&[Edit("statement_timestamp()", "(now() AT TIME ZONE 'utc')")], "the default (statement_timestamp())"),
        (&[Edit("GENERATED ALWAYS AS IDENTITY", "")], "id that does not auto-increment"),
        (&[Then("ALTER TABLE inbox_dead_letters ALTER replayed_at SET DEFAULT now()")], "drop the default"),
        (&[Edit("consumer_name) );", "consumer_name) ) PARTITION BY HASH (message_id);")], "is partitioned"),
        (&[Edit("consumer_name) );", "consumer_name, received_at) ) PARTITION BY RANGE (received_at);")], "is partitioned"),
        (&[Then("CREATE TABLE other () INHERITS (CLAIMS)")], "inherit"),
        (&[Then("ALTER TABLE inbox_messages SET UNLOGGED")], "SET LOGGED"),
        (&[Then("CREATE RULE r AS ON INSERT TO CLAIMS DO INSTEAD NOTHING")], "has a rule"),
        (&[SECURED], "row-level security"),
        (&[SECURED, Then("CREATE POLICY p ON CLAIMS USING (message_id <> '')")], "row-level security"),
        (&[SECURED, Then("CREATE POLICY p ON CLAIMS FOR SELECT USING (true)")], "row-level security"),
        (&[SECURED, Then("CREATE POLICY p ON CLAIMS TO pg_signal_backend USING (true)")], "row-level security"),
        (&[SECURED, Then("CREATE POLICY p ON CLAIMS USING (true) WITH CHECK (false)")], "row-level security"),
        (&[SECURED, Then("CREATE POLICY p ON CLAIMS USING (true); CREATE POLICY q ON CLAIMS AS RESTRICTIVE USING (false)")], "row-level security"),
        (&[Then("REVOKE INSERT ON inbox_dead_letters FROM CURRENT_USER")], "grant INSERT"),
    ];
    const HARMLESS: &[Change] = &[
        Edit("message_id text COLLATE \"C\"", "n bigserial PRIMARY KEY, u uuid UNIQUE DEFAULT gen_random_uuid(), message_id varchar(255)"),
        Edit("statement_timestamp()", "CURRENT_TIMESTAMP"),
        Edit("bigint GENERATED ALWAYS AS IDENTITY", "bigserial"),
        PARTIAL_KEY,
        // Row-level security does not apply to the table's owner.
        Then("ALTER TABLE inbox_attempts ENABLE ROW LEVEL SECURITY"),
        SECURED,
        Then("CREATE POLICY p ON CLAIMS USING (true); CREATE POLICY q ON CLAIMS USING (false)"),
    ];
}

#[rustfmt::skip]
impl ByHand for MySql {
    const FOLDER: &str = "mysql";
    const REFUSED: &[Case] = &[
        (&[Edit(KEY, "PRIMARY KEY (message_id(20), consumer_name)")], "message_id(20)"),
        (&[Edit("VARBINARY(255)", "VARCHAR(255) COLLATE utf8mb4_general_ci")], "collation utf8mb4_general_ci"),
        // This collation ignores trailing spaces.
        (&[Edit("VARBINARY(255)", "VARCHAR(255)")], "collation utf8mb4_bin"),
        (&[Edit("VARBINARY(255)", "BINARY(255)")], "type binary(255)"),
        (&[Edit("VARBINARY(255)", "VARBINARY(36)")], "make it VARBINARY(255)"),
        (&[Edit("VARBINARY(8)", "VARBINARY(7)")], "payload_hash"),
        (&[Edit("LONGBLOB", "BLOB")], "make it LONGBLOB"),
        (&[Edit("LONGBLOB", "LONGTEXT")], "make it LONGBLOB"),
        (&[Edit("LONGTEXT", "LONGTEXT CHARACTER SET latin1")], "latin1"),
        (&[Edit("BIGINT UNSIGNED", "INT")], "claim_nonce"),
        (&[Edit("DATETIME(6)", "TIMESTAMP(6)")], "make it DATETIME(6)"),
        (&[Edit("(UTC_TIMESTAMP(6))", "CURRENT_TIMESTAMP(6)")], "the default (UTC_TIMESTAMP(6))"),
        (&[Edit("AUTO_INCREMENT", "")], "id that does not auto-increment"),
        (&[Edit(KEY, "PRIMARY KEY (message_id, consumer_name, received_at)"),
           Then("ALTER TABLE CLAIMS PARTITION BY HASH (TO_DAYS(received_at)) PARTITIONS 2")], "received_at)"),
    ];
    const HARMLESS: &[Change] = &[
        Edit("message_id VARBINARY(255)", "n BIGINT AUTO_INCREMENT PRIMARY KEY, MESSAGE_ID VARBINARY(500)"),
        Then("ALTER TABLE inbox_attempts PARTITION BY KEY (message_id) PARTITIONS 2"),
    ];
}

#[rustfmt::skip]
impl ByHand for Sqlite {
    const FOLDER: &str = "sqlite";
    const REFUSED: &[Case] = &[
        (&[NO_KEY, PARTIAL_KEY], "only some rows"),
        (&[Edit("message_id TEXT", "message_id TEXT COLLATE NOCASE")], "collation NOCASE"),
        (&[Edit("consumer_name TEXT,", "consumer_name TEXT COLLATE RTRIM,")], "collation RTRIM"),
        (&[Edit(KEY, "PRIMARY KEY (message_id COLLATE NOCASE, consumer_name)")], "message_id COLLATE NOCASE"),
        (&[Then("CREATE UNIQUE INDEX k ON CLAIMS (lower(message_id), consumer_name)")], "an expression"),
        (&[Edit("payload_hash BLOB", "payload_hash BLOB UNIQUE ON CONFLICT REPLACE")], "is on (payload_hash)"),
        // This type would store "01" as 1.
        (&[Edit("message_id TEXT", "message_id STRING")], "type STRING"),
        (&[Edit("'now'", "'now', 'localtime'")], "localtime"),
        (&[Edit("INTEGER PRIMARY KEY AUTOINCREMENT", "BIGINT PRIMARY KEY")], "id that does not auto-increment"),
    ];
    const HARMLESS: &[Change] = &[
        Edit("message_id TEXT", "n INTEGER PRIMARY KEY, MESSAGE_ID VARCHAR(1)"),
        Edit("TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))", "DATETIME DEFAULT CURRENT_TIMESTAMP"),
        // The claim's own ON CONFLICT clause takes precedence.
        Edit("(consumer_name, message_id)", "(consumer_name, message_id) ON CONFLICT REPLACE"),
        PARTIAL_KEY,
    ];
}

/// Returns the migration of a database on one line, with single spaces.
fn published(folder: &str) -> String {
    let root = env!("CARGO_MANIFEST_DIR");
    let files = std::fs::read_dir(format!("{root}/../../inbox-runtime/migrations/{folder}"));
    let mut files = Vec::from_iter(files.unwrap().map(|it| it.unwrap().path()));
    files.sort();
    let sql = String::from_iter(files.iter().map(|it| std::fs::read_to_string(it).unwrap()));
    let lines = sql.lines().filter(|line| !line.starts_with("--"));
    let words: Vec<_> = lines.flat_map(str::split_whitespace).collect();
    // Some cases remove the primary key, which such a table requires.
    words.join(" ").replace(" WITHOUT ROWID", "")
}

async fn make_tables<Db: ByHand>(sandbox: &Sandbox<Db>, changes: &[Change]) {
    let mut sql = published(Db::FOLDER);
    for change in changes {
        match change {
            Edit(from, to) => {
                assert!(sql.contains(from), "no {from:?} in {sql}");
                sql = sql.replacen(from, to, 1);
            }
            Then(more) => sql += &format!("{more};"),
        }
    }
    let sql = format!("DROP TABLE IF EXISTS other; {DROP_INBOX_TABLES} {sql}");
    sandbox
        .run(&sql.replace("CLAIMS", "inbox_processed_messages"))
        .await;
}

/// Returns the number of purged rows.
async fn expire_and_purge<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> u64 {
    let long_ago = Db::in_seconds(-100 * 24 * 3600);
    let expire = format!("UPDATE inbox_processed_messages SET received_at = {long_ago}");
    sandbox.run(&expire).await;
    let all = inbox_runtime::admin::Filter::new().all_consumers();
    sandbox.admin().await.purge(&all, drop).await.unwrap()
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    async fn build(pool: &Pool<Db>, broker: &MemoryBroker) -> Result<Inbox<Db>, BuildError> {
        Inbox::builder(pool.clone())
            .source("orders", broker.queue("orders"))
            .register(charge::handler())
            .build()
            .await
    }

    /// Returns all problems as an error, unless there is exactly one and it contains `says`.
    pub(super) async fn refusal(pool: &Pool<Db>, says: &str) -> Result<(), Vec<String>> {
        let refused = build(pool, &MemoryBroker::new()).await.err();
        match refused.as_ref().map_or(&[][..], BuildError::problems) {
            [problem] if problem.contains(says) => Ok(()),
            problems => Err(problems.to_vec()),
        }
    }

    #[tokio::test]
    async fn each_flaw_of_a_table_is_one_problem() {
        let sandbox = Db::fresh(8).await;
        let mut wrong = Vec::new();
        for (changes, says) in [REFUSED_EVERYWHERE, Db::REFUSED].concat() {
            make_tables(&sandbox, changes).await;
            if let Err(problems) = refusal(&sandbox.pool, says).await {
                wrong.push(format!("{changes:?}: {problems:?}"));
            }
            if says == "view" {
                sandbox.run("DROP VIEW inbox_processed_messages").await;
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    #[tokio::test]
    async fn tables_with_harmless_differences_keep_the_guarantee() {
        let (log, _guard) = EventLog::of_thread();
        let sandbox = Db::fresh(8).await;
        let slow = [Edit("(consumer_name, received_at)", "(received_at)")];
        make_tables(
            &sandbox,
            &[HARMLESS_EVERYWHERE, Db::HARMLESS, &slow].concat(),
        )
        .await;
        let running = Running::start(build(&sandbox.pool, &sandbox.broker).await.unwrap());
        let ids = ["m", "M", "1", "01"];
        for id in ids.repeat(2) {
            sandbox.deliver(order(id)).await;
        }
        running.stop().await;
        sandbox.assert_stored_exactly(ids.map(String::from)).await;
        assert_eq!(
            log.text().matches("has no index on (").count(),
            1,
            "{}",
            log.text()
        );

        // The purge must find the key of the claims, which need not be the primary one.
        assert_eq!(expire_and_purge(&sandbox).await, 4);
    }
);

#[tokio::test]
async fn a_key_whose_creation_failed_is_rejected_on_postgres() {
    let sandbox = Postgres::fresh(8).await;
    let twice =
        Then("INSERT INTO CLAIMS (message_id, consumer_name) VALUES ('m', 'c'), ('m', 'c')");
    make_tables(&sandbox, &[NO_KEY, twice]).await;
    let create = "CREATE UNIQUE INDEX CONCURRENTLY k ON inbox_processed_messages (message_id, consumer_name)";
    sandbox.pool.execute(create).await.unwrap_err();
    postgres::refusal(&sandbox.pool, "is invalid")
        .await
        .unwrap();
}

#[tokio::test]
async fn a_collation_that_is_not_deterministic_is_rejected_on_postgres() {
    let sandbox = Postgres::fresh(8).await;
    // A real one needs ICU, which not every build of the server has.
    let admin: PgConnectOptions = environment("POSTGRES_ADMIN_URL").parse().unwrap();
    let admin = admin.database(sandbox.pool.connect_options().get_database().unwrap());
    let create = "CREATE COLLATION loose FROM \"C\";
                  UPDATE pg_collation SET collisdeterministic = false WHERE collname = 'loose'";
    Postgres::run(&Pool::connect_lazy_with(admin), create).await;
    let in_a_key =
        Then("CREATE UNIQUE INDEX k ON CLAIMS (message_id COLLATE loose, consumer_name)");
    for (change, says) in [
        (
            Edit("\"C\"", "loose"),
            "message_id with the collation loose",
        ),
        (in_a_key, "message_id COLLATE loose"),
    ] {
        make_tables(&sandbox, &[change]).await;
        postgres::refusal(&sandbox.pool, says).await.unwrap();
    }
}

#[tokio::test]
async fn a_missing_privilege_is_rejected_on_mysql() {
    let (sandbox, user) = (MySql::fresh(2).await, unique("u"));
    let grant = format!(
        "CREATE USER {user} IDENTIFIED BY 'u'; GRANT SELECT, INSERT, UPDATE ON * TO {user};
         GRANT DELETE ON inbox_processed_messages TO {user}; GRANT DELETE ON inbox_attempts TO {user};
         GRANT DELETE ON inbox_outbox TO {user}; GRANT DELETE ON inbox_steps TO {user};
         GRANT DELETE ON inbox_reports TO {user}; GRANT DELETE ON inbox_dead_letters TO {user};
         GRANT DELETE ON inbox_limits TO {user}; GRANT DELETE ON inbox_limit_waits TO {user}"
    );
    sandbox.run(&grant).await;
    let options: MySqlConnectOptions = sandbox.url.parse().unwrap();
    let pool = MySqlPoolOptions::new().connect_lazy_with(options.username(&user).password("u"));
    mysql::refusal(&pool, "grant DELETE").await.unwrap();
}

/// An administrator hides an index to find out whether it can be dropped. The server rejects a hint that names it.
#[tokio::test]
async fn hidden_indexes_stop_neither_the_purge_nor_the_poll_on_mysql() {
    const WIDER: Change =
        Then("CREATE UNIQUE INDEX wider ON CLAIMS (received_at, message_id, consumer_name)");
    const OWN_KEY: &[Change] = &[
        Edit(
            "payload_hash",
            "n BIGINT AUTO_INCREMENT PRIMARY KEY, payload_hash",
        ),
        Edit(KEY, "UNIQUE claim (message_id, consumer_name)"),
    ];
    let cases: [(&[Change], _); 3] = [
        (&[WIDER], "inbox_processed_messages ALTER INDEX wider"),
        (OWN_KEY, "inbox_processed_messages ALTER INDEX claim"),
        (&[], "inbox_messages ALTER INDEX inbox_messages_due"),
    ];
    for (changes, index) in cases {
        let sandbox = MySql::fresh(8).await;
        make_tables(&sandbox, changes).await;
        let hidden = match sandbox.is_mariadb().await {
            true => "IGNORED",
            false => "INVISIBLE",
        };
        sandbox.run(&format!("ALTER TABLE {index} {hidden}")).await;
        let inbox = sandbox.builder().source("billing", SourceConfig::local());
        let running = inbox.register(mysql::charge::handler()).start().await;
        let mut tx = sandbox.pool.begin().await.unwrap();
        let message = tx.publish_bytes("billing", order("m-1").payload);
        message.id("m-1").local().await.unwrap();
        tx.commit().await.unwrap();
        sandbox.until_count(1, "ledger").await;
        running.stop().await;
        assert_eq!(expire_and_purge(&sandbox).await, 1, "{index}");
    }
}
