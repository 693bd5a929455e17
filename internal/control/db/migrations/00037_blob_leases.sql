-- Leases that keep replicas from deleting an image's blob while it is being used.

-- +goose Up
CREATE TABLE blob_leases (
    digest     text PRIMARY KEY,
    deleting   boolean NOT NULL, -- a replica is deleting the blob; otherwise none may
    expires_at bigint NOT NULL
);
CREATE INDEX blob_leases_by_expiry ON blob_leases (expires_at);
