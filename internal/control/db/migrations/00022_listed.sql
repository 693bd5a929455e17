-- Modules are listed without reading what they say: a list of them shows where each
-- goes, in words. That of a version from before is read from its document.

-- +goose Up
ALTER TABLE modules ADD COLUMN place text NOT NULL DEFAULT '';
