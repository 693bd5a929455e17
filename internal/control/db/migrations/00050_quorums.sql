-- The trust quorum: its policy, the quorums, their nodes' reports, and which disks are encrypted.

-- +goose Up
CREATE TABLE quorum_policy (
    id               bigint PRIMARY KEY CHECK (id = 1),
    enabled          boolean NOT NULL,
    recovery_key     text NOT NULL, -- the public half
    label            text NOT NULL,
    allow_standalone boolean NOT NULL
);

CREATE TABLE quorums (
    name        text PRIMARY KEY,
    label_value text NOT NULL,
    record      text NOT NULL,    -- JSON, with only hashes and ciphertext
    version     text NOT NULL,    -- digest of what its members are sent
    closed      boolean NOT NULL,
    restored    boolean NOT NULL, -- the database went back in time since its last proposal
    due         boolean NOT NULL, -- it may need a change
    rev         bigint NOT NULL   -- raised by every change to it or to one of its nodes
);
CREATE INDEX quorums_due ON quorums (name) WHERE due;
CREATE INDEX quorums_by_label ON quorums (label_value);

CREATE TABLE quorum_members (
    node_id  text PRIMARY KEY REFERENCES nodes (node_id),
    quorum   text NOT NULL, -- empty until the node is assigned
    standing text NOT NULL,
    report   text NOT NULL  -- JSON; empty if the agent must report again
);
CREATE INDEX quorum_members_by_quorum ON quorum_members (quorum);

ALTER TABLE disks ADD COLUMN encrypted boolean NOT NULL DEFAULT FALSE;
