//! The procedure that claims behind a pooler: who creates it, when it is used, and what happens without it.

use inbox_guarantees::{BuilderExt as _, OrderPlaced, Sandbox, TestDatabase as _, bill, order};
use inbox_runtime::schema::{Tables, migrate_tables};
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, PgPool, Postgres};

use crate::pooler::through_pooler;

const PROCEDURES: &str = "pg_proc WHERE prokind = 'p'";

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

/// Makes the server note, for each new row in the table of `claims`, whether a procedure has inserted it.
async fn watch(sandbox: &Sandbox<Postgres>, claims: &str) {
    let watch = format!(
        "CREATE TABLE ways (message_id text, is_called boolean);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
            INSERT INTO public.ways VALUES (new.message_id, current_query() LIKE '%; CALL %');
            RETURN new;
        END $$;
        CREATE TRIGGER note AFTER INSERT ON {claims} FOR EACH ROW EXECUTE FUNCTION note()"
    );
    sandbox.run(&watch).await;
}

async fn called(sandbox: &Sandbox<Postgres>) -> Vec<String> {
    let select = "SELECT message_id FROM ways WHERE is_called ORDER BY 1";
    sandbox.texts(select).await
}

/// Returns these ids if the server's claims can use the procedure. On PostgreSQL 13, they take one more lock.
async fn if_supported(sandbox: &Sandbox<Postgres>, ids: &[&str]) -> Vec<String> {
    let version = "SELECT current_setting('server_version_num')::bigint";
    let is_supported = sandbox.number(version).await >= 140_000;
    Vec::from_iter(ids.iter().filter(|_| is_supported).map(|&id| id.to_owned()))
}

fn pooled(sandbox: &Sandbox<Postgres>) -> InboxBuilder<Postgres> {
    let pool = PgPoolOptions::new().connect_lazy_with(through_pooler(sandbox));
    let inbox = sandbox.inbox_on(pool).register(charge::handler());
    inbox.behind_transaction_pooler()
}

/// Runs `sql` with the procedure's name in place of `{}`.
async fn alter(sandbox: &Sandbox<Postgres>, sql: &str) {
    let select = format!("SELECT oid::regproc::text FROM {PROCEDURES}");
    let [name] = &sandbox.texts(&select).await[..] else {
        panic!("there is not exactly one procedure");
    };
    sandbox.run(&sql.replace("{}", name)).await;
}

/// Returns a pool whose role can use the tables, but does not own them.
async fn service_pool(sandbox: &Sandbox<Postgres>) -> PgPool {
    let role = sandbox.role().await;
    let grant = format!(
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}; \
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role}; GRANT CREATE ON SCHEMA public TO {role}"
    );
    sandbox.run(&grant).await;
    let switch = format!("SET ROLE {role}");
    PgPoolOptions::new()
        .after_connect(move |conn, _| {
            let switch = sqlx::raw_sql(AssertSqlSafe(switch.clone()));
            Box::pin(async { switch.execute(conn).await.map(drop) })
        })
        .connect_lazy_with(Clone::clone(&*sandbox.pool.connect_options()))
}

#[tokio::test(flavor = "multi_thread")]
async fn it_claims_once_and_its_loss_under_a_running_inbox_costs_nothing() {
    let sandbox = Postgres::fresh(2).await;
    watch(&sandbox, "inbox_processed_messages").await;
    let running = pooled(&sandbox).start().await;
    for id in ["m-1", "m-1", r"m-2 '$1' \"] {
        sandbox.deliver(order(id)).await;
    }
    alter(&sandbox, "DROP PROCEDURE {}").await;
    for id in ["m-1", "m-3"] {
        sandbox.deliver(order(id)).await;
    }
    assert_eq!(running.monitor().health().alerts, []);
    running.stop().await;

    let ids = ["m-1", r"m-2 '$1' \", "m-3"];
    assert_eq!(sandbox.ledger().await, ids);
    assert_eq!(
        called(&sandbox).await,
        if_supported(&sandbox, &ids[..2]).await
    );
    assert_eq!(sandbox.count("inbox_attempts").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn it_follows_the_names_of_the_schema_and_the_tables() {
    let sandbox = Postgres::fresh(2).await;
    let claims = format!("$$ {}", "c".repeat(Tables::MAX_BYTES - 3));
    let tables = Tables::default()
        .schema("Other $1")
        .processed(claims.clone());
    for _ in 0..2 {
        migrate_tables(&sandbox.pool, &tables).await.unwrap();
    }
    assert_eq!(sandbox.count(PROCEDURES).await, 2);
    watch(&sandbox, &format!(r#""Other $1"."{claims}""#)).await;

    let running = pooled(&sandbox).tables(tables).start().await;
    sandbox.deliver(order("m-1")).await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;

    assert_eq!(sandbox.ledger().await, ["m-1"]);
    assert_eq!(
        called(&sandbox).await,
        if_supported(&sandbox, &["m-1"]).await
    );
    assert_eq!(sandbox.claims_total().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_that_was_changed_or_belongs_to_another_role_is_not_called() {
    let sandbox = Postgres::fresh(2).await;
    watch(&sandbox, "inbox_processed_messages").await;
    let role = sandbox.role().await;
    let give_away =
        format!("GRANT CREATE ON SCHEMA public TO {role}; ALTER PROCEDURE {{}} OWNER TO {role}");
    let empty = "CREATE OR REPLACE PROCEDURE {} (text, text, text, text, bytea, bigint, text, text, text, text, text, \
        INOUT claimed_in xid8 = NULL, INOUT has_letter boolean = NULL, INOUT timeout text = NULL, \
        INOUT checks text = NULL) LANGUAGE plpgsql AS 'BEGIN END'";
    let changes = [
        ("m-1", empty),
        ("m-2", "ALTER PROCEDURE {} SECURITY DEFINER"),
        ("m-3", "ALTER PROCEDURE {} SET lock_timeout = 1"),
        // The migration has repaired each of those.
        ("m-4", "SELECT '{}'"),
        ("m-5", &give_away),
    ];
    for (id, change) in changes {
        inbox_runtime::migrate(&sandbox.pool).await.unwrap();
        alter(&sandbox, change).await;
        let running = pooled(&sandbox).start().await;
        sandbox.deliver(order(id)).await;
        running.stop().await;
    }

    assert_eq!(sandbox.ledger().await, changes.map(|(id, _)| id));
    assert_eq!(
        called(&sandbox).await,
        if_supported(&sandbox, &["m-4"]).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_owner_creates_it_and_other_roles_can_call_it() {
    let sandbox = Postgres::fresh(2).await;
    watch(&sandbox, "inbox_processed_messages").await;
    alter(&sandbox, "DROP PROCEDURE {}").await;
    let service = service_pool(&sandbox).await;
    for (id, migrator, procedures) in [("m-1", &service, 0), ("m-2", &sandbox.pool, 1)] {
        inbox_runtime::migrate(migrator).await.unwrap();
        assert_eq!(sandbox.count(PROCEDURES).await, procedures);
        let inbox = sandbox
            .inbox_on(service.clone())
            .register(charge::handler());
        let running = inbox.behind_transaction_pooler().start().await;
        sandbox.deliver(order(id)).await;
        running.stop().await;
    }

    assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);
    assert_eq!(
        called(&sandbox).await,
        if_supported(&sandbox, &["m-2"]).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_the_privilege_to_call_it_under_a_running_inbox_costs_nothing() {
    let sandbox = Postgres::fresh(2).await;
    watch(&sandbox, "inbox_processed_messages").await;
    let inbox = sandbox
        .inbox_on(service_pool(&sandbox).await)
        .register(charge::handler());
    let running = inbox.behind_transaction_pooler().start().await;
    sandbox.deliver(order("m-1")).await;
    alter(&sandbox, "REVOKE EXECUTE ON PROCEDURE {} FROM PUBLIC").await;
    sandbox.deliver(order("m-2")).await;
    running.stop().await;

    assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);
    assert_eq!(
        called(&sandbox).await,
        if_supported(&sandbox, &["m-1"]).await
    );
    assert_eq!(sandbox.count("inbox_attempts").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_starts_if_the_server_refuses_to_create_it() {
    let sandbox = Postgres::fresh(2).await;
    let take_its_name = "DROP PROCEDURE {}; \
        CREATE FUNCTION {} (text, text, text, text, bytea, bigint, text, text, text, text, text, xid8, boolean, text, \
        text) RETURNS int LANGUAGE sql AS 'SELECT 1'";
    alter(&sandbox, take_its_name).await;

    let warnings = migrate_tables(&sandbox.pool, &Tables::default()).await;
    let warnings = warnings.unwrap().concat();
    assert!(warnings.contains("was not created: cannot"), "{warnings}");
    let running = pooled(&sandbox).migrate_on_start().start().await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ["m-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn its_loss_between_chained_transactions_costs_nothing() {
    let sandbox = Postgres::fresh(2).await;
    let drop = "CREATE FUNCTION lose() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF new.msg_id = 'm-20' THEN DROP PROCEDURE {}; END IF; RETURN new; END $$;
        CREATE TRIGGER lose BEFORE INSERT ON ledger FOR EACH ROW EXECUTE FUNCTION lose()";
    alter(&sandbox, drop).await;
    let ids = Vec::from_iter((0..40).map(|n| format!("m-{n}")));
    ids.iter().for_each(|id| sandbox.publish(order(id)));
    let running = pooled(&sandbox).concurrency(1).start().await;
    sandbox.until_acked().await;
    assert_eq!(running.monitor().health().alerts, []);
    assert_eq!(running.monitor().total().infrastructure, 0);
    running.stop().await;

    assert_eq!(sandbox.count(PROCEDURES).await, 0);
    sandbox.assert_stored_exactly(ids).await;
}
