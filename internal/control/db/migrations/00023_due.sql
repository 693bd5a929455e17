-- Each second it is asked which keys nobody has fetched and which nodes are on their
-- way: in a fleet at rest there are none, and no row of the others is looked at.

-- +goose Up
CREATE INDEX registrations_undelivered ON registrations (state, server_uuid) WHERE credential = 'undelivered';
CREATE INDEX nodes_by_policy ON nodes (policy, state);
