package store

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var getTicketQuery = db.Define("tickets/get", `SELECT sealed FROM ticket_keys WHERE server_uuid = $1 AND purpose = $2`)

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
