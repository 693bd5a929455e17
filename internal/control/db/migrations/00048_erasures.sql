-- Erasures of disks. A row outlives its node, because certificates are made from it.

-- +goose Up
CREATE TABLE erasures (
    erasure_id text PRIMARY KEY,
    node_id    text NOT NULL,
    identity   text NOT NULL, -- api.Disk.PreciseIdentity
    names      text NOT NULL, -- of the disk and the node, for searching
    state      text NOT NULL CHECK (state IN ('waiting', 'pending', 'running', 'erased', 'failed', 'canceled', 'expired')),
    created_at bigint NOT NULL,
    deadline   bigint,        -- NULL once it has ended
    document   text NOT NULL  -- api.Erasure
);
CREATE INDEX erasures_by_time ON erasures (created_at, erasure_id);
CREATE INDEX erasures_by_node ON erasures (node_id, created_at, erasure_id);
CREATE INDEX erasures_by_identity ON erasures (identity);
CREATE INDEX erasures_by_state ON erasures (state);
CREATE INDEX erasures_by_deadline ON erasures (deadline) WHERE deadline IS NOT NULL;
