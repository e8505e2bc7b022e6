CREATE TABLE accounts (
    tenant text NOT NULL DEFAULT current_setting('app.tenant'),
    id text NOT NULL,
    cents bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (tenant, id)
);

-- FORCE applies the policy to the table's owner too. Superusers always bypass it, so do not connect as one.
ALTER TABLE accounts ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY of_tenant ON accounts USING (tenant = current_setting('app.tenant'));
