-- Confirmed BMCs with their last observation and latest operation, and the ownership of machines.

-- +goose Up
CREATE TABLE bmcs (
    bmc_id       text PRIMARY KEY, -- new for each confirmation
    server_uuid  text NOT NULL,    -- empty until an expected machine appears
    expected_id  text NOT NULL,    -- set if it was confirmed for an expected machine
    document     text NOT NULL,    -- JSON
    sealed       bytea NOT NULL,   -- the password, with the address and certificate that it is for
    state        text NOT NULL,
    observed_at  bigint NOT NULL,
    error        text NOT NULL,
    failures     bigint NOT NULL,  -- in a row
    operation    text NOT NULL,    -- JSON
    pending      boolean NOT NULL, -- whether the operation is
    due_at       bigint NOT NULL,  -- of the pending operation, or else of the next poll
    leased_until bigint NOT NULL,  -- while a replica calls the BMC
    CHECK (server_uuid <> '' OR expected_id <> '')
);
CREATE UNIQUE INDEX bmcs_of_machine ON bmcs (server_uuid) WHERE server_uuid <> '';
CREATE UNIQUE INDEX bmcs_of_expected ON bmcs (expected_id) WHERE expected_id <> '';
CREATE INDEX bmcs_due ON bmcs (pending, due_at);

-- A machine without a row has the default of its enrollment method.
CREATE TABLE machine_ownership (
    server_uuid text PRIMARY KEY,
    ownership   text NOT NULL
);
