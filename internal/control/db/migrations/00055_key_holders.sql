-- The nodes that have, or may get, the master key.

-- +goose Up
CREATE TABLE key_holders (
    node_id     text PRIMARY KEY REFERENCES nodes (node_id),
    state       text NOT NULL,
    changed_at  bigint NOT NULL,
    changed_by  text NOT NULL,
    replica_id  text NOT NULL, -- the musterd that last ran there, or ''
    login       text NOT NULL, -- its own role in PostgreSQL, or ''
    exposed_key text NOT NULL  -- fingerprint of the master key when its access ended, or ''
);

ALTER TABLE replicas ADD COLUMN node_id text NOT NULL DEFAULT '';
-- During a rotation, a new master key is encrypted for a key that the replica has only in memory.
ALTER TABLE replicas ADD COLUMN recipient text NOT NULL DEFAULT '';
ALTER TABLE replicas ADD COLUMN offered_key text NOT NULL DEFAULT '';

CREATE INDEX node_links_boot_id ON node_links (boot_id);
