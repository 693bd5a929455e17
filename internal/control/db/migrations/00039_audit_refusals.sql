-- The number of entries at the end of the audit log that record refused requests. They change
-- nothing, so the readers that wait for a change subtract them from seq.

-- +goose Up
ALTER TABLE audit_head ADD COLUMN refusals bigint NOT NULL DEFAULT 0;
