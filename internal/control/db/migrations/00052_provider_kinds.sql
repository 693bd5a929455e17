-- Providers of other kinds than PostgreSQL, and the attempts to create a grant's account.

-- +goose Up
-- SQLite cannot drop the check that lists the kinds, so the table is copied, and with it the
-- table that refers to it.
CREATE TABLE any_providers (
    name     text PRIMARY KEY,
    kind     text NOT NULL,
    address  text NOT NULL,
    sealed   bytea NOT NULL, -- the URL with its credential
    added_at bigint NOT NULL,
    added_by text NOT NULL,
    roles    text NOT NULL DEFAULT '[]' -- JSON
);
CREATE TABLE any_grants (
    name       text PRIMARY KEY, -- of the account
    provider   text NOT NULL REFERENCES any_providers (name),
    node_id    text NOT NULL REFERENCES nodes (node_id),
    member_of  text NOT NULL,
    state      text NOT NULL CHECK (state IN ('wanted', 'live', 'revoking', 'revoked')),
    sealed     bytea NOT NULL, -- the secret; empty once it is revoked, or if the database lost it
    created_at bigint NOT NULL,
    created_by text NOT NULL,
    changed_at bigint NOT NULL,
    attempts   bigint NOT NULL,
    retry_at   bigint NOT NULL,
    error      text NOT NULL,
    -- How many attempts to create the account have begun. While it is 0, an account of this
    -- name is not muster's.
    creations  bigint NOT NULL DEFAULT 0,
    -- Until then, a delayed request of such an attempt may reach the provider.
    recheck_until bigint
);
INSERT INTO any_providers SELECT name, kind, address, sealed, added_at, added_by, roles FROM providers;
INSERT INTO any_grants (name, provider, node_id, member_of, state, sealed, created_at, created_by, changed_at, attempts, retry_at, error, creations)
 SELECT name, provider, node_id, member_of, state, sealed, created_at, created_by, changed_at, attempts, retry_at, error, 1 FROM grants;
DROP TABLE grants;
DROP TABLE providers;
ALTER TABLE any_providers RENAME TO providers;
ALTER TABLE any_grants RENAME TO grants;
CREATE INDEX grants_node ON grants (node_id, created_at);
CREATE INDEX grants_provider ON grants (provider);
CREATE INDEX grants_due ON grants (retry_at) WHERE state IN ('wanted', 'revoking');
CREATE INDEX grants_active ON grants (node_id) WHERE state IN ('wanted', 'live');
CREATE INDEX grants_rechecked ON grants (retry_at) WHERE state = 'revoked' AND recheck_until IS NOT NULL;
-- A template names a grant by its provider.
CREATE UNIQUE INDEX grants_standing ON grants (node_id, provider) WHERE state <> 'revoked';
