-- What is left of a machine that has left.

-- +goose Up

-- A node may go on in other hardware: a move names the machines that it was between.
ALTER TABLE moves ADD COLUMN from_machine text NOT NULL DEFAULT '';
ALTER TABLE moves ADD COLUMN to_machine text NOT NULL DEFAULT '';
UPDATE moves SET
 from_machine = COALESCE((SELECT server_uuid FROM nodes WHERE node_id = moves.from_node), ''),
 to_machine = COALESCE((SELECT server_uuid FROM nodes WHERE node_id = moves.to_node), '');
CREATE INDEX moves_from_node ON moves (from_node);
CREATE INDEX moves_to_node ON moves (to_node);
CREATE INDEX moves_from_machine ON moves (from_machine);
CREATE INDEX moves_to_machine ON moves (to_machine);

-- Chosen with a graceful removal, and needed at its end.
ALTER TABLE nodes ADD COLUMN keep_boot_records boolean NOT NULL DEFAULT FALSE;
