-- The rollout of a node's own resources, and the placement rule that a rollback has left in place.

-- +goose Up

ALTER TABLE own_declarations ADD COLUMN rollout text;   -- JSON; the rollout as it begins, or NULL once the resources are verified
ALTER TABLE own_declarations ADD COLUMN verified bytea; -- sealed; the last one that was verified before that rollout
CREATE INDEX own_declarations_unverified ON own_declarations (node_id) WHERE rollout IS NOT NULL;

ALTER TABLE modules ADD COLUMN kept_rule text; -- JSON; NULL unless the version is desired, and runs with another rule than its own
