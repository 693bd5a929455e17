package store

import (
	"encoding/json"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

// evidenceColumns are the columns of the table machines that PutHardware writes.
const evidenceColumns = `machine_id, state, server_uuid, uuid, uuid_key, serial, macs, disks, key_id, product, anomaly, reason,
 incumbent, boot_mac, source, first_seen, last_seen, seq`

// HardwareColumns are the columns of the table machines that ScanHardware reads.
const HardwareColumns = evidenceColumns + `, note, hostname, labels`

var (
	HardwareByIDQuery   = db.Define("machines/get", `SELECT `+HardwareColumns+` FROM machines WHERE machine_id = $1`)
	HardwareByUUIDQuery = db.Define("machines/registration", `
SELECT `+HardwareColumns+` FROM machines WHERE server_uuid = $1 AND server_uuid <> '' AND state = 'known'`)
	ConflictsWithQuery = db.Define("machines/conflicts", `
SELECT `+HardwareColumns+` FROM machines WHERE incumbent = $1 AND state = 'conflict' ORDER BY machine_id`)
	CountConflictsQuery = db.Define("machines/count", `SELECT count(*) FROM machines WHERE state = 'conflict'`)
	setMachineQuery     = db.Define("machines/set", `
INSERT INTO machines (`+evidenceColumns+`) VALUES (`+Placeholders(1, 18)+`)
ON CONFLICT (machine_id) DO UPDATE SET (state, server_uuid, uuid, uuid_key, serial, macs, disks, key_id, product, anomaly, reason,
 incumbent, boot_mac, source, first_seen, last_seen, seq) = (`+Placeholders(2, 18)+`)`)
	dropMachineRowQuery = db.Define("machines/drop", `DELETE FROM machines WHERE machine_id = $1`)
	dropEvidenceQuery   = db.Define("evidence/drop", `DELETE FROM evidence WHERE machine_id = $1`)
	addEvidenceQuery    = db.DefineBatch("evidence/add", func(n int) string {
		return `INSERT INTO evidence (kind, value, machine_id) VALUES ` + db.ValuesList(n, 3) + ` ON CONFLICT DO NOTHING`
	})
	EvidenceHoldersQuery = db.Define("evidence/holders", `
SELECT m.server_uuid FROM evidence e JOIN machines m ON m.machine_id = e.machine_id
WHERE e.kind = $1 AND e.value = $2 AND m.state = 'known' ORDER BY e.machine_id LIMIT 16`)
	SeparatedMachinesQuery = db.Define("machines/distinct", `SELECT uuid_key FROM distinct_machines WHERE server_uuid = $1 AND uuid_key = $2`)
	DeleteSeparationsQuery = db.Define("machines/distinct-drop", `DELETE FROM distinct_machines WHERE server_uuid = $1`)
	SetAnomalyQuery        = db.Define("machines/anomaly", `
UPDATE machines SET anomaly = $2, reason = $3, seq = $4 WHERE server_uuid = $1 AND server_uuid <> '' AND state = 'known'`)
)

// MachineSubject returns the audit subject of a machine.
func MachineSubject(id string) string { return "machine/" + id }

// PutHardware writes a machine row and its hardware identifiers. seq is the sequence number of
// the change's audit entry. isNew says that the row does not exist yet.
func (t *Tx) PutHardware(m *api.Machine, seq int64, isNew bool) error {
	macs, err := json.Marshal(m.MACs)
	if err != nil {
		return err
	}
	disks, err := json.Marshal(m.Disks)
	if err != nil {
		return err
	}
	if _, err := t.Exec(setMachineQuery, m.ID, string(m.State), m.ServerUUID, m.UUID, inventory.UUIDKey(m.UUID), m.Serial, string(macs), string(disks),
		m.KeyID, m.Product, m.Case, m.Reason, m.Incumbent, m.BootMAC, m.Source, m.FirstSeen, m.LastSeen, seq); err != nil {
		return err
	}
	// A machine whose identity conflicts with another's counts against a limit on the data that is
	// stored about such machines. Once the conflict is resolved, it no longer counts.
	if !isNew && m.State != api.MachineConflict {
		if err := t.releaseStorage(m.ID); err != nil {
			return err
		}
	}
	if !isNew {
		if _, err := t.Exec(dropEvidenceQuery, m.ID); err != nil {
			return err
		}
	}
	var args []any
	for _, e := range evidenceRows(m) {
		args = append(args, e.kind, e.value, m.ID)
	}
	_, err = t.ExecBatch(addEvidenceQuery, 3, args)
	return err
}

// An evidenceRow is one hardware identifier of a machine, as the table evidence stores it.
type evidenceRow struct{ kind, value string }

func evidenceRows(m *api.Machine) []evidenceRow {
	all := []evidenceRow{{"uuid", inventory.UUIDKey(m.UUID)}}
	if m.Serial != "" {
		all = append(all, evidenceRow{"serial", strings.ToLower(m.Serial)})
	}
	for _, mac := range m.MACs {
		all = append(all, evidenceRow{"mac", mac})
	}
	for _, d := range m.Disks {
		all = append(all, evidenceRow{"disk", d})
	}
	return all
}

// DeleteHardware deletes a machine's row and its hardware identifiers. The machine then no longer
// counts against the limits on stored data.
func (t *Tx) DeleteHardware(id string) error {
	if err := t.releaseStorage(id); err != nil {
		return err
	}
	if _, err := t.Exec(dropEvidenceQuery, id); err != nil {
		return err
	}
	_, err := t.Exec(dropMachineRowQuery, id)
	return err
}

// ScanHardware reads a row of the table machines. seq is the audit entry of its last change.
func ScanHardware(scan db.Scan) (m api.Machine, seq int64, err error) {
	var key, labels string
	err = scan(&m.ID, &m.State, &m.ServerUUID, &m.UUID, &key, &m.Serial, db.JSON(&m.MACs), db.JSON(&m.Disks), &m.KeyID, &m.Product,
		&m.Case, &m.Reason, &m.Incumbent, &m.BootMAC, &m.Source, &m.FirstSeen, &m.LastSeen, &seq, &m.Note, &m.Kept.Hostname, &labels)
	if err != nil {
		return m, 0, fmt.Errorf("machine %s: %w", m.ID, err)
	}
	if !m.Kept.IsZero() {
		if err := json.Unmarshal([]byte(labels), &m.Kept.Labels); err != nil {
			return m, 0, fmt.Errorf("machine %s: %w", m.ID, err)
		}
	}
	m.Actions = inventory.Case(m.Case).Verbs()
	return m, seq, nil
}

// ListHardware returns the machines that q selects.
func ListHardware(from db.Querier, q *db.Query, args ...any) ([]api.Machine, error) {
	return db.OrEmpty(db.Collect(from, q, args, func(scan db.Scan) (api.Machine, error) {
		m, _, err := ScanHardware(scan)
		return m, err
	}))
}

// FindHardware returns the first machine that q selects, or nil.
func FindHardware(from db.Querier, q *db.Query, args ...any) (*api.Machine, error) {
	ms, err := ListHardware(from, q, args...)
	if err != nil {
		return nil, err
	}
	if len(ms) == 0 {
		return nil, nil
	}
	return &ms[0], nil
}

// MachineNotFound returns the problem for an unknown machine ID.
func MachineNotFound(id string) error {
	return api.Problemf(api.CodeNotFound, "no machine has the ID %.64s; a conflicting machine loses its ID once it is admitted, forgotten or expired", id)
}

// RecordIdentityAnomaly stores and audits a problem with the hardware identifiers that a registered
// machine reports, such as a NIC that another machine has too. v.Case names the problem. An empty
// v.Case clears a stored problem about a duplicate NIC; other problems stay until an operator
// resolves them.
func (t *Tx) RecordIdentityAnomaly(uuid string, v inventory.Verdict, f inventory.Facts) error {
	stored, err := FindHardware(t, HardwareByUUIDQuery, uuid)
	if err != nil {
		return err
	}
	if stored == nil {
		return nil
	}
	if stored.Case == string(v.Case) && stored.Reason == v.Reason {
		return nil
	}
	if v.Case == "" {
		if stored.Case != string(inventory.NICTwice) {
			return nil
		}
		v.Reason = ""
	}
	seq, err := t.Audit("hardware_changed", "machine-of/"+uuid, db.Detail{"case": v.Case, "reason": v.Reason, "serial": f.Serial, "macs": f.MACs})
	if err != nil {
		return err
	}
	_, err = t.Exec(SetAnomalyQuery, uuid, string(v.Case), v.Reason, seq)
	return err
}
