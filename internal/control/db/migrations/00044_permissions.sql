-- Narrow key scopes, the roles that a provider offers, and the keys that booters use.

-- +goose Up
-- SQLite cannot drop the check that lists the scopes, so the table is copied. An unknown
-- scope has no permissions.
CREATE TABLE scoped_keys (
    id          text PRIMARY KEY,
    scope       text NOT NULL,
    secret_hash bytea NOT NULL,
    comment     text NOT NULL,
    server_uuid text NOT NULL,
    created_at  bigint NOT NULL,
    created_by  text NOT NULL,
    expires_at  bigint,
    last_used   bigint,
    old_hash    bytea,
    old_until   bigint,
    rotated_at  bigint,
    CHECK ((scope = 'agent') = (server_uuid <> ''))
);
INSERT INTO scoped_keys SELECT id, scope, secret_hash, comment, server_uuid, created_at, created_by, expires_at, last_used, old_hash, old_until, rotated_at FROM api_keys;
DROP TABLE api_keys;
ALTER TABLE scoped_keys RENAME TO api_keys;
CREATE UNIQUE INDEX api_keys_of_machine ON api_keys (server_uuid) WHERE server_uuid <> '';
CREATE INDEX api_keys_in_order ON api_keys (created_at, id);
CREATE INDEX api_keys_not_of_agents ON api_keys (created_at, id) WHERE scope <> 'agent';

-- Existing providers offer no role. The roles of their grants are not copied, because a key
-- may have chosen them.
ALTER TABLE providers ADD COLUMN roles text NOT NULL DEFAULT '[]'; -- JSON

CREATE TABLE booter_keys (
    booter text NOT NULL,
    scope  text NOT NULL,
    key_id text NOT NULL,
    PRIMARY KEY (booter, scope)
);
CREATE INDEX booter_keys_by_key ON booter_keys (key_id);
