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
