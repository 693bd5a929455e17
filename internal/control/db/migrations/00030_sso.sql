-- An operator who logs in through an OpenID Connect provider is identified by the
-- provider's issuer and subject, and has an empty password hash. Both columns are empty
-- for an operator with a password.

-- +goose Up
ALTER TABLE operators ADD COLUMN issuer text NOT NULL DEFAULT '';
ALTER TABLE operators ADD COLUMN subject text NOT NULL DEFAULT '';
CREATE UNIQUE INDEX operators_by_subject ON operators (issuer, subject) WHERE issuer <> '';
