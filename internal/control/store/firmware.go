package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

// ActionFirmwareWarning is the audit action for a new node whose firmware is unknown or
// below a configured minimum.
const ActionFirmwareWarning = "firmware_warning"

// auditFirmwareWarnings audits firmware warnings for the nodes created in this transaction. It runs
// after the transaction's own work, because some enrollment methods create the node before they store
// its inventory. The warning is an audit entry because most enrollments are unattended, so nobody
// would see a response.
func (t *Tx) auditFirmwareWarnings() error {
	for _, n := range t.newNodes {
		below, err := FirmwareWarnings(t, n.ServerUUID)
		if err != nil {
			return err
		}
		if len(below) == 0 {
			continue
		}
		_, err = t.Audit(ActionFirmwareWarning, NodeSubject(n.ID), db.Detail{"server_uuid": n.ServerUUID, "warnings": below})
		if err != nil {
			return err
		}
	}
	return nil
}

var listFirmwareMinimumsQuery = db.Define("firmware/list", `SELECT vendor, part, version, set_at, set_by FROM firmware_minimums ORDER BY vendor, part`)

// FindFirmwareMinimums returns all configured firmware minimums.
func FindFirmwareMinimums(from db.Querier) ([]api.FirmwareMinimum, error) {
	return db.OrEmpty(db.Select[api.FirmwareMinimum](from, listFirmwareMinimumsQuery))
}

// FirmwareWarnings checks the machine's latest inventory against the firmware minimums and
// returns warnings.
func FirmwareWarnings(from db.Querier, uuid string) ([]string, error) {
	minimums, err := FindFirmwareMinimums(from)
	if err != nil {
		return nil, err
	}
	if len(minimums) == 0 {
		return nil, nil
	}
	last, err := FindLatestCollection(from, uuid)
	if err != nil {
		return nil, err
	}
	if last.Number == 0 {
		return nil, nil // the machine has no inventory yet
	}
	h, err := last.Hardware()
	return inventory.BelowMinimum(h, minimums), err
}
