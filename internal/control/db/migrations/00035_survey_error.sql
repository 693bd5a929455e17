-- Operators need the cause of a failed disk survey, which was only in the booter's log.

-- +goose Up
ALTER TABLE registrations ADD COLUMN survey_error text NOT NULL DEFAULT '';
