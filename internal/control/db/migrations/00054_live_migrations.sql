-- The record of a move that is a live migration.

-- +goose Up
ALTER TABLE moves ADD COLUMN migration text NOT NULL DEFAULT ''; -- api.MigrationAttempt as JSON
