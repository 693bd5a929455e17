-- The stored bytes of machines that nobody has approved. Machines that already wait are
-- counted when they next report.

-- +goose Up
CREATE TABLE unapproved_storage (
    id     text PRIMARY KEY, -- a waiting machine's UUID, or a conflicting machine's ID
    source text NOT NULL,    -- the address or booter key that reported it
    bytes  bigint NOT NULL
);

-- Sums of unapproved_storage, so that a registration needs no scan.
CREATE TABLE unapproved_totals (
    source text PRIMARY KEY,
    bytes  bigint NOT NULL
);
