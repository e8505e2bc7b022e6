use inbox_core::Tx;

/// Stands for sqlx 0.8 in the same project.
mod sqlx {
    pub struct Postgres;
}

fn _book(_tx: &mut Tx<sqlx::Postgres>) {}

fn main() {}
