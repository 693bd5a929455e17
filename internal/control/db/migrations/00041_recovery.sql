-- Recovery mode, for a database that went back in time.

-- +goose Up
CREATE TABLE installation_keys (
    name   text PRIMARY KEY,
    sealed bytea NOT NULL
);

-- The latest recovery. It has no row if there has been none.
CREATE TABLE recovery (
    id           bigint PRIMARY KEY CHECK (id = 1),
    active       boolean NOT NULL,
    since        bigint NOT NULL,
    cause        text NOT NULL,
    restored_seq bigint NOT NULL, -- the last audit entry when recovery began, and its time
    restored_at  bigint NOT NULL,
    lost         text NOT NULL,   -- the newest checkpoint that the database lacks; may be empty
    resumed      text NOT NULL    -- the signed checkpoint that began the current epoch; may be empty
);

-- Audit entries that the database lost and a replica's state directory still had.
CREATE TABLE lost_changes (
    hash  text PRIMARY KEY,
    seq   bigint NOT NULL,
    entry text NOT NULL -- JSON
);

-- Nodes that may have a declaration that the database does not know.
CREATE TABLE node_holds (
    node_id    text PRIMARY KEY REFERENCES nodes (node_id),
    baseline   bigint NOT NULL,  -- the node is held while its generation is above this
    generation bigint NOT NULL,  -- as reported by its agent; -1 until it reports
    restored   boolean NOT NULL, -- created by entering recovery mode, not by the agent's report
    accepted   boolean NOT NULL,
    digests    bytea             -- sealed; of the agent's declaration
);
