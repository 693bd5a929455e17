-- Node logs and load.

-- +goose Up
-- Open log streams. A row passes one batch at a time from the replica that the agent
-- reaches to the one that serves the reader.
CREATE TABLE log_streams (
    stream_id  text PRIMARY KEY,
    node_id    text NOT NULL REFERENCES nodes (node_id),
    expires_at bigint NOT NULL, -- renewed while the reader is there
    request    bytea NOT NULL,  -- sealed
    seq        bigint NOT NULL, -- the latest batch; 0 until the agent answers
    batch      bytea            -- sealed; NULL once the reader has taken it
);
CREATE INDEX log_streams_of_node ON log_streams (node_id);

-- The last log lines of failed resources and unhealthy placements. They are kept apart
-- from the reports, which more callers may read.
CREATE TABLE log_excerpts (
    node_id text NOT NULL REFERENCES nodes (node_id),
    kind    text NOT NULL CHECK (kind IN ('report', 'health')),
    sealed  bytea NOT NULL,
    PRIMARY KEY (node_id, kind)
);

-- The load summary of the agent's latest poll, as JSON. Empty if it had none.
ALTER TABLE node_links ADD COLUMN load_summary text NOT NULL DEFAULT '';
