-- The placement rule that a rollback has left in place.

-- +goose Up

ALTER TABLE modules ADD COLUMN kept_rule text; -- JSON; NULL unless the version is desired, and runs with another rule than its own
