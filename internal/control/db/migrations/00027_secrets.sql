-- The operator's own secrets, and which of them each node's newest declaration
-- refers to: declarations are sealed, and cannot be searched.

-- +goose Up
CREATE TABLE secrets (
    name    text PRIMARY KEY,
    version bigint NOT NULL,
    sealed  bytea NOT NULL,
    set_at  bigint NOT NULL,
    set_by  text NOT NULL
);
CREATE TABLE secret_uses (
    node_id text NOT NULL REFERENCES nodes (node_id),
    name    text NOT NULL, -- a blueprint that came back may name one that is not there
    PRIMARY KEY (node_id, name)
);
CREATE INDEX secret_uses_name ON secret_uses (name, node_id);
