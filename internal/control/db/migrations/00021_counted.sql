-- A registration costs the same however many there are: how many machines wait
-- stands in a row that every change writes in any case.

-- +goose Up
ALTER TABLE audit_head ADD COLUMN waiting bigint NOT NULL DEFAULT 0;
UPDATE audit_head SET waiting = (SELECT count(*) FROM registrations WHERE state IN ('pending', 'awaiting_setup'));
