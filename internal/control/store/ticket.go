package store

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/proto/ticket"
)

var (
	getTicketQuery    = db.Define("tickets/get", `SELECT sealed FROM ticket_keys WHERE server_uuid = $1 AND purpose = $2`)
	agentKeyHashQuery = db.Define("keys/agent-hash", `SELECT secret_hash FROM api_keys WHERE server_uuid = $1 AND server_uuid <> ''`)
)

// ActionReadLogs is the audit action of a request for a node's logs.
const ActionReadLogs = "read_logs"

// FindTicketKey decrypts one of a machine's ticket keys. It returns nil if the machine
// has none.
func (s *Store) FindTicketKey(from db.Querier, serverUUID string, kind api.TicketKind) ([]byte, error) {
	var sealed []byte
	if found, err := from.Get(getTicketQuery, []any{serverUUID, string(kind)}, &sealed); err != nil || !found {
		return nil, err
	}
	key, err := s.Vault.Open(sealed, TicketOwner(serverUUID, string(kind)))
	if err != nil {
		return nil, fmt.Errorf("ticket key of %s: %w (was the master key changed?)", serverUUID, err)
	}
	return key, nil
}

// FindConsoleKey returns the key with which a machine's agent verifies log requests: its
// console key or, if it was enrolled without a setup, one derived from its agent key.
func (s *Store) FindConsoleKey(from db.Querier, serverUUID string) ([]byte, error) {
	if key, err := s.FindTicketKey(from, serverUUID, api.TicketConsole); err != nil || key != nil {
		return key, err
	}
	var hash []byte
	found, err := from.Get(agentKeyHashQuery, []any{serverUUID}, &hash)
	if err == nil && !found {
		err = api.Problemf(api.CodeConflict, "cannot issue a console ticket for machine %s: its agent key was revoked; see muster explain machine %[1]s", serverUUID)
	}
	return ticket.DeriveKey(hash), err
}
