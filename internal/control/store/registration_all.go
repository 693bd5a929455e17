package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var allRegistrationsQuery = db.Define("views/registrations", `SELECT `+registrationColumns+` FROM registrations ORDER BY server_uuid`)

// FindAllRegistrations returns every registration with its tombstone.
func (s *Store) FindAllRegistrations(from db.Querier) (all []api.Registration, err error) {
	expunged := tombstones{}
	if err := from.Each(allTombstonesQuery, nil, expunged.add); err != nil {
		return nil, err
	}
	err = from.Each(allRegistrationsQuery, nil, func(scan func(...any) error) error {
		r, err := scanRegistration(scan)
		if err == nil {
			r.Tombstone = expunged[r.ServerUUID]
			all = append(all, s.PublicRegistration(r))
		}
		return err
	})
	return all, err
}
