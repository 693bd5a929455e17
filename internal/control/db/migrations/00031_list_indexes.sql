-- Indexes that match the sort order of each list and its common filters.

-- +goose Up
CREATE INDEX nodes_in_order ON nodes (created_at, node_id);
CREATE INDEX nodes_by_state ON nodes (state, created_at, node_id);
DROP INDEX disks_of_node;
CREATE INDEX disks_of_node ON disks (node_id, created_at, disk_id);
CREATE INDEX claims_in_order ON claims (created_at, claim_id);
CREATE INDEX claims_live_in_order ON claims (created_at, claim_id) WHERE state <> 'released';
CREATE INDEX api_keys_in_order ON api_keys (created_at, id);
CREATE INDEX api_keys_not_of_agents ON api_keys (created_at, id) WHERE scope <> 'agent';
CREATE INDEX enrollment_tokens_in_order ON enrollment_tokens (created_at, id);
CREATE INDEX expected_machines_in_order ON expected_machines (imported_at, expected_id);
CREATE INDEX machines_conflicts_in_order ON machines (machine_id) WHERE state = 'conflict';
CREATE INDEX registrations_unadopted ON registrations (server_uuid) WHERE state NOT IN ('approved', 'disabled');
CREATE INDEX placements_active ON placements (placement_id) WHERE state IN ('reserved', 'placed', 'moving');
CREATE INDEX audit_by_actor ON audit (actor, seq);
CREATE INDEX hook_calls_of_placement ON hook_calls (placement_id, call_id);
