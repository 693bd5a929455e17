-- The rollout of a node's own resources.

-- +goose Up

ALTER TABLE own_declarations ADD COLUMN rollout text;   -- JSON; the rollout as it begins, or NULL once the resources are verified
ALTER TABLE own_declarations ADD COLUMN verified bytea; -- sealed; the last one that was verified before that rollout
