-- Lists of rollouts must not grow with the fleet.

-- +goose Up
-- The document without its lists of nodes. It is null until an older row is next written.
ALTER TABLE rollouts ADD COLUMN summary text;
