//! SeaORM runs in the handler's transaction, loses no change silently, and has its errors classified.

use inbox_core::__internal::{Backend as _, ErrorClass, chain};
use inbox_guarantees::{OrderPlaced, TestDatabase as _, on_each_database, order};
use inbox_runtime::testing::TestInbox;
use inbox_runtime::{MessageId, Tx, inbox_handler};
use sea_orm::{
    ActiveModelTrait as _, ConnectionTrait, DbErr, EntityTrait as _, Set, TransactionSession as _,
    TransactionTrait as _,
};

#[allow(unreachable_pub)] // SeaORM's macros generate public items.
mod account {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Debug, Clone, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "accounts")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: String,
        pub balance: i64,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

async fn open(db: &impl ConnectionTrait, id: &str) -> Result<(), DbErr> {
    let account = account::ActiveModel {
        id: Set(id.to_owned()),
        balance: Set(100),
    };
    account.insert(db).await.map(drop)
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn open_account(
        _order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), DbErr> {
        let (db, id) = (tx.sea_orm(), id.as_str());
        // These models save themselves in a nested transaction.
        let model = |id: &str| account::ActiveModel::builder().set_id(id).set_balance(100);
        match id {
            "nested" => model(id).insert(&db).await.map(drop),
            "failed" => open(&db, id).await.and(Err(DbErr::RecordNotUpdated)),
            "uncommitted" => open(&db.begin().await?, id).await,
            "interleaved" => {
                let nested = db.begin().await?;
                open(&db, id).await?;
                nested.rollback().await
            }
            "recovered" => {
                let failed = db.transaction(|db| {
                    Box::pin(async move {
                        open(db, "undone").await?;
                        model("acc-1").insert(db).await
                    })
                });
                failed.await.unwrap_err();
                open(&db, id).await
            }
            _ => open(&db, id).await,
        }
    }

    #[tokio::test]
    async fn sea_orm_commits_with_the_claim_or_fails_the_attempt() {
        let sandbox = Db::fresh(2).await;
        let inbox = TestInbox::start(&sandbox.pool, |inbox| {
            inbox.register(open_account::handler())
        })
        .await;
        for (id, expected) in [
            ("plain", "Processed"),
            ("plain", "Duplicate"),
            ("failed", "None of the records are updated"),
            ("uncommitted", "SeaORM transaction was dropped"),
            ("interleaved", "a nested transaction is still open"),
            ("nested", "Processed"),
            ("recovered", "Processed"),
        ] {
            let outcome = format!("{:?}", inbox.deliver(order(id)).await);
            assert!(outcome.contains(expected), "{id}: {outcome}");
        }
        let opened = sandbox
            .texts("SELECT id FROM accounts WHERE balance = 100 ORDER BY id")
            .await;
        assert_eq!(opened, ["nested", "plain", "recovered"]);
    }

    #[tokio::test]
    async fn sea_orm_errors_are_classified_by_their_sqlx_error() {
        let sandbox = Db::fresh(1).await;
        let class = |error: DbErr| chain(&error).find_map(Db::classify_source);
        let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
        let db = tx.sea_orm();
        assert_eq!(account::Entity::find().all(&db).await.unwrap().len(), 2);

        let nested = db.begin().await.unwrap();
        assert_eq!(
            class(open(&nested, "acc-1").await.unwrap_err()),
            Some(ErrorClass::Statement)
        );
        nested.rollback().await.unwrap();
        assert_eq!(
            class(
                db.execute_unprepared("DELETE FROM nowhere")
                    .await
                    .unwrap_err()
            ),
            Some(ErrorClass::Schema)
        );
        assert_eq!(
            class(DbErr::ConnectionAcquire(sea_orm::ConnAcquireErr::Timeout)),
            Some(ErrorClass::Outage)
        );
    }
);
