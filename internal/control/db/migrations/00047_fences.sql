-- Evidence that the work of an expunged node has stopped.

-- +goose Up

-- An empty fence means that the node is not expunged, or was expunged before this
-- migration and counts as fenced.
ALTER TABLE nodes ADD COLUMN fence text NOT NULL DEFAULT '';
ALTER TABLE nodes ADD COLUMN fence_since bigint NOT NULL DEFAULT 0;
ALTER TABLE nodes ADD COLUMN fenced_at bigint;
ALTER TABLE nodes ADD COLUMN fenced_by text NOT NULL DEFAULT '';
ALTER TABLE nodes ADD COLUMN fence_reason text NOT NULL DEFAULT '';

-- The node whose stop the key may confirm. Only a machine's last key has one.
ALTER TABLE revoked_keys ADD COLUMN node_id text NOT NULL DEFAULT '';

CREATE INDEX nodes_unfenced ON nodes (server_uuid) WHERE fence = 'pending';
