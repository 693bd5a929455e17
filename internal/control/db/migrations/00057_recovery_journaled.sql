-- Whether a replica's journal had all the changes that the database lost.

-- +goose Up
ALTER TABLE recovery ADD COLUMN journaled boolean NOT NULL DEFAULT FALSE;
