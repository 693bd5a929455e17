-- The cloud-init user data of an approved setup, encrypted, until the booter fetches its bundle.

-- +goose Up
ALTER TABLE registrations ADD COLUMN user_data bytea;
