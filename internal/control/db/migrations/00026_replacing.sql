-- The disk whose place in the pool a disk was asked to take, until its host has said
-- that it has. It stays when that is taken back, which may come too late.

-- +goose Up
ALTER TABLE disks ADD COLUMN instead_of text NOT NULL DEFAULT '';
UPDATE disks SET instead_of = COALESCE((SELECT MIN(o.disk_id) FROM disks o WHERE o.node_id = disks.node_id AND o.replaced_by = disks.disk_id AND o.state = 'in_service'), '')
WHERE disk_id IN (SELECT replaced_by FROM disks);
