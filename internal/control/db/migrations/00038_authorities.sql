-- The certificate authority, which replicas share, and the rotation of it and of the master key.

-- +goose Up
CREATE TABLE authorities (
    generation  bigint PRIMARY KEY,
    certificate text NOT NULL,  -- PEM
    sealed_key  bytea NOT NULL, -- PKCS #8, encrypted with the master key
    created_at  bigint NOT NULL,
    retired_at  bigint
);

ALTER TABLE master_key ADD COLUMN next_fingerprint text NOT NULL DEFAULT '';     -- proposed, and not in use yet
ALTER TABLE master_key ADD COLUMN next_missing_at text NOT NULL DEFAULT '';      -- a replica that lacks the proposed key
ALTER TABLE master_key ADD COLUMN previous_fingerprint text NOT NULL DEFAULT ''; -- some values are still encrypted with it
ALTER TABLE master_key ADD COLUMN replaced_keys bytea;                           -- sealed

-- The generation of the CA that signed the last certificate of the node, if the node also trusted it.
ALTER TABLE nodes ADD COLUMN ca_generation bigint NOT NULL DEFAULT 0;
