-- Erasures of whole machines. Their disks are rows of the table erasures.

-- +goose Up
CREATE TABLE machine_erasures (
    node_id     text PRIMARY KEY,
    server_uuid text NOT NULL,
    active      boolean NOT NULL,
    document    text NOT NULL -- store.MachineErasure
);
CREATE UNIQUE INDEX machine_erasures_active ON machine_erasures (server_uuid) WHERE active;

ALTER TABLE boot_records ADD COLUMN erase bigint NOT NULL DEFAULT 0;
