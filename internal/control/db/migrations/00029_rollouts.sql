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

-- What operators declare for one node. It is delivered together with the node's share of
-- the blueprint. nodes.manual now only marks the nodes whose declaration predates this table.
CREATE TABLE own_declarations (
    node_id     text PRIMARY KEY REFERENCES nodes (node_id),
    generation  bigint NOT NULL, -- the first that contains it
    state       text NOT NULL CHECK (state IN ('pending', 'applied', 'reverted')),
    declared_at bigint NOT NULL,
    declared_by text NOT NULL,
    digest      bytea NOT NULL,
    sealed      bytea NOT NULL,
    fallback    bytea            -- the last applied one, sealed; in effect after a revert
);
-- The modules' part, sealed. NULL if there is no other part.
ALTER TABLE declarations ADD COLUMN share bytea;
-- The node's generation in the blueprint that the modules' part came from, or 0.
ALTER TABLE declarations ADD COLUMN planned bigint NOT NULL DEFAULT 0;
-- Published although a newer share of the blueprint was not.
ALTER TABLE declarations ADD COLUMN lagging boolean NOT NULL DEFAULT false;
UPDATE declarations SET planned = generation WHERE node_id IN (SELECT node_id FROM nodes WHERE NOT manual);
CREATE INDEX declarations_lagging ON declarations (node_id) WHERE lagging;

-- The number of drained reboots that the node has completed, and the reason for an
-- override of the disruption budget.
ALTER TABLE nodes ADD COLUMN reboots bigint NOT NULL DEFAULT 0;
ALTER TABLE nodes ADD COLUMN force_reason text NOT NULL DEFAULT '';
