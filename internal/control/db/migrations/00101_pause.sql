-- The pause of a node's configuration.

-- +goose Up

ALTER TABLE nodes ADD COLUMN pause text NOT NULL DEFAULT '{}'; -- JSON; it keeps its version after it has ended
ALTER TABLE nodes ADD COLUMN paused_until bigint;              -- NULL unless it is paused

CREATE INDEX nodes_paused ON nodes (paused_until) WHERE paused_until IS NOT NULL;
