package store

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// An Access is something that an operator created, together with what their removal does to it.
type Access struct {
	api.CreatedAccess
	Revoke func(*Tx) error // nil if the removal keeps it
}

// An AccessFinder returns the access that is valid at the time now, and that the given caller created.
// creator is the caller's name in the audit log.
type AccessFinder func(from db.Querier, now time.Time, creator string) ([]Access, error)
