-- Rollouts and the disruption budget.

-- +goose Up
-- The history of rollouts. The target blueprint holds the current ones.
CREATE TABLE rollouts (
    rollout_id text PRIMARY KEY,
    seq        bigint NOT NULL UNIQUE, -- the audit entry of its start
    module     text NOT NULL,          -- empty for a reboot
    active     boolean NOT NULL,
    document   text NOT NULL           -- JSON
);
CREATE INDEX rollouts_of_module ON rollouts (module, seq);
CREATE INDEX rollouts_active ON rollouts (seq) WHERE active;

-- Empty until an operator sets the budget.
CREATE TABLE budget (
    id                  bigint PRIMARY KEY CHECK (id = 1),
    max_unavailable     text NOT NULL,
    domain_label        text NOT NULL,
    min_healthy_seconds bigint NOT NULL
);

-- Earlier values of secrets, kept while the target blueprint or a node pins them.
CREATE TABLE secret_versions (
    name    text NOT NULL,
    version bigint NOT NULL,
    sealed  bytea NOT NULL,
    PRIMARY KEY (name, version)
);
-- The secret versions that each node's newest declaration pins.
CREATE TABLE secret_pins (
    node_id text NOT NULL REFERENCES nodes (node_id),
    name    text NOT NULL,
    version bigint NOT NULL,
    PRIMARY KEY (node_id, name, version)
);
CREATE INDEX secret_pins_by_version ON secret_pins (name, version);

-- The image that the node is running, as NAME@DIGEST.
ALTER TABLE node_links ADD COLUMN image text NOT NULL DEFAULT '';

-- When the agent's latest poll began, when that poll's connection broke, and when the
-- agent last confirmed the health of its placements. 0 means never.
ALTER TABLE node_links ADD COLUMN polled_at bigint NOT NULL DEFAULT 0;
ALTER TABLE node_links ADD COLUMN broken_at bigint NOT NULL DEFAULT 0;
ALTER TABLE node_links ADD COLUMN probed_at bigint NOT NULL DEFAULT 0;
