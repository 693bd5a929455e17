-- Old audit entries move to the blob store.

-- +goose Up
CREATE TABLE audit_archives (
    last_seq  bigint PRIMARY KEY,
    first_seq bigint NOT NULL UNIQUE,
    hash      text NOT NULL, -- of the last entry
    digest    text NOT NULL, -- of the blob
    seal      text NOT NULL  -- musterd's signed statement that it archived the log up to here
);

-- Copies of the few archived entries that muster itself still reads.
CREATE TABLE audit_excerpts (
    seq       bigint PRIMARY KEY,
    at        bigint NOT NULL,
    actor     text NOT NULL,
    action    text NOT NULL,
    subject   text NOT NULL,
    detail    text NOT NULL,
    prev_hash text NOT NULL,
    hash      text NOT NULL
);
CREATE INDEX audit_excerpts_by_subject ON audit_excerpts (subject, seq);
