use futures_util::TryStreamExt as _;
use sea_orm::entity::prelude::*;
use sea_orm::{AccessMode, Database, IsolationLevel, QueryOrder as _, Set, TransactionTrait as _};

use crate::compare::{Seen, compare};

#[derive(Debug, Clone, PartialEq, EnumIter, DeriveActiveEnum)]
#[sea_orm(rs_type = "String", db_type = "Enum", enum_name = "mood")]
pub enum Mood {
    #[sea_orm(string_value = "sad")]
    Sad,
}

#[derive(Debug, Clone, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "items")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    id: i64,
    name: String,
    mood: Mood,
}

#[derive(Debug, Clone, Copy, EnumIter, DeriveRelation)]
pub enum Relation {}

impl ActiveModelBehavior for ActiveModel {}

async fn insert(db: &impl ConnectionTrait, id: i64) -> Result<Model, DbErr> {
    ActiveModel {
        id: Set(id),
        name: Set("é".into()),
        mood: Set(Mood::Sad),
    }
    .insert(db)
    .await
}

async fn scenario(url: String, seen: Seen) -> inbox_drivers::Result {
    let db = Database::connect(url).await?;
    db.ping().await?;
    seen.add(insert(&db, 1).await?);
    let outer = db
        .begin_with_config(
            Some(IsolationLevel::ReadCommitted),
            Some(AccessMode::ReadWrite),
        )
        .await?;
    insert(&outer, 2).await?;
    let inner = outer.begin().await?;
    insert(&inner, 3).await?;
    seen.add(insert(&inner, 1).await.unwrap_err().sql_err());
    inner.rollback().await?;
    outer.commit().await?;

    insert(&db.begin().await?, 4).await?;
    let reading = db
        .begin_with_config(None, Some(AccessMode::ReadOnly))
        .await?;
    seen.add(insert(&reading, 5).await);
    drop(reading);
    seen.add(
        Entity::update_many()
            .col_expr(Column::Name, Expr::value("b"))
            .exec(&db)
            .await?,
    );
    let rows = Entity::find().order_by_asc(Column::Id).stream(&db).await?;
    seen.add(rows.try_collect::<Vec<_>>().await?);
    Ok(())
}

#[tokio::test]
async fn a_database_connection_is_unchanged() {
    compare("sea_orm", scenario).await;
}
