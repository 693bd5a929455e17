-- The health of disks, and which pools and nodes were reported as degraded or disconnected.

-- +goose Up
-- One row for each disk that is attached to a node or in service on it.
CREATE TABLE disk_health (
    node_id    text NOT NULL REFERENCES nodes (node_id),
    identity   text NOT NULL,
    slot       text NOT NULL, -- where the disk was last seen
    verdict    text NOT NULL CHECK (verdict IN ('healthy', 'failing', 'unknown', 'pending')),
    reason     text NOT NULL,
    checked_at bigint,
    PRIMARY KEY (node_id, identity)
);
CREATE INDEX disk_health_verdict ON disk_health (verdict, checked_at);

ALTER TABLE nodes ADD COLUMN pool_degraded boolean NOT NULL DEFAULT false;

-- The last contact before the outage that was reported. Not every node has a row in node_links.
ALTER TABLE nodes ADD COLUMN disconnected_since bigint;
UPDATE nodes SET disconnected_since = (
    SELECT l.linked_at FROM node_links l WHERE l.node_id = nodes.node_id AND l.reported_disconnect_seconds > 0);
ALTER TABLE node_links DROP COLUMN reported_disconnect_seconds;
