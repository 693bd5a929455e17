-- How far a running setup has been allowed to go.

-- +goose Up

ALTER TABLE registrations ADD COLUMN setup_permit text NOT NULL DEFAULT '' CHECK (setup_permit IN ('', 'write', 'reboot', 'unasked'));

-- A setup that an earlier version has handed out does not ask.
UPDATE registrations SET setup_permit = 'unasked' WHERE bundle = 'taken';
