-- Which disk takes the place of another in the pool of its node.

-- +goose Up
ALTER TABLE disks ADD COLUMN replaced_by text NOT NULL DEFAULT '';
