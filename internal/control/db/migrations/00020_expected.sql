-- Machines that were written down before anybody has seen them.

-- +goose Up
CREATE TABLE expected_machines (
    expected_id text PRIMARY KEY,
    document    text NOT NULL, -- the row, as it was imported last
    hostname    text NOT NULL, -- that it reserves
    server_uuid text NOT NULL DEFAULT '', -- of the machine that came and is it
    met_at      bigint,
    imported_at bigint NOT NULL,
    imported_by text NOT NULL,
    seq         bigint NOT NULL,
    CHECK ((server_uuid <> '') = (met_at IS NOT NULL))
);
CREATE UNIQUE INDEX expected_machines_met ON expected_machines (server_uuid) WHERE server_uuid <> '';
CREATE INDEX expected_machines_hostname ON expected_machines (hostname) WHERE hostname <> '';

-- Spelled as the evidence of machines is.
CREATE TABLE expected_evidence (
    kind        text NOT NULL CHECK (kind IN ('mac', 'serial')),
    value       text NOT NULL,
    expected_id text NOT NULL,
    PRIMARY KEY (kind, value)
);
CREATE INDEX expected_evidence_of ON expected_evidence (expected_id);

CREATE INDEX machines_odd ON machines (oddity) WHERE oddity <> '';
