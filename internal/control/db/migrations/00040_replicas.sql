-- The musterd processes that share this database. Times are by the database server's clock.

-- +goose Up
CREATE TABLE replicas (
    replica_id      text PRIMARY KEY,
    host            text NOT NULL,
    url             text NOT NULL,
    version         text NOT NULL,
    started_at      bigint NOT NULL,
    last_seen       bigint NOT NULL,
    clock_offset_ms bigint NOT NULL,
    stopped         boolean NOT NULL
);
