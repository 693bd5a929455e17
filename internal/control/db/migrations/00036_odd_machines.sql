-- Warnings about what a machine reports, unique hostnames, and the skew of nodes' clocks.

-- +goose Up
ALTER TABLE registrations ADD COLUMN warnings text NOT NULL DEFAULT 'null'; -- JSON
ALTER TABLE registrations ADD COLUMN reported_hostname text NOT NULL DEFAULT '';
UPDATE registrations SET reported_hostname = hostname;
-- Not unique, because older versions allowed duplicates.
CREATE INDEX nodes_hostname ON nodes (lower(hostname));
ALTER TABLE node_links ADD COLUMN clock_skew_seconds bigint NOT NULL DEFAULT 0;
