-- The agent's own packages, which nodes download over their link.

-- +goose Up
CREATE TABLE packages (
    name     text PRIMARY KEY, -- of the file
    version  text NOT NULL,
    arch     text NOT NULL,
    format   text NOT NULL,
    digest   text NOT NULL,    -- of the blob
    size     bigint NOT NULL,
    added_at bigint NOT NULL,
    added_by text NOT NULL,
    UNIQUE (version, arch, format)
);
