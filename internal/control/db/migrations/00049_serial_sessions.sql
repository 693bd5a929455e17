-- Open serial consoles.

-- +goose Up
-- A row reserves a BMC's console, and passes input to the replica that is connected to it.
CREATE TABLE serial_sessions (
    session_id text PRIMARY KEY,
    bmc_id     text NOT NULL UNIQUE,
    opened_by  text NOT NULL,
    token_id   text NOT NULL,
    expires_at bigint NOT NULL, -- renewed while the session is open
    received   bigint NOT NULL, -- bytes of input so far
    input      bytea            -- sealed; NULL once it was taken
);
