BEGIN;
-- Consumers that start at the same time would otherwise race in CREATE TABLE.
SELECT pg_advisory_xact_lock(hashtextextended('inbox example billing', 0));
CREATE TABLE IF NOT EXISTS example_shop_name AS SELECT left(gen_random_uuid()::text, 8) AS name;
CREATE TABLE IF NOT EXISTS example_orders (order_id TEXT PRIMARY KEY);
CREATE TABLE IF NOT EXISTS example_accounts (id TEXT PRIMARY KEY, balance_cents BIGINT NOT NULL);
-- These two tables deliberately have no unique constraint on order_id, so only the inbox prevents a second row.
CREATE TABLE IF NOT EXISTS example_ledger (
    entry BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    order_id TEXT NOT NULL,
    account TEXT NOT NULL,
    amount_cents BIGINT NOT NULL
);
CREATE TABLE IF NOT EXISTS example_receipts (
    receipt BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    order_id TEXT NOT NULL,
    written_at TIMESTAMPTZ NOT NULL DEFAULT now()
);
COMMIT;
