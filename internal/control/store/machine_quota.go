package store

import (
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/domain/lifecycle"
)

var (
	// machineSizeQuery estimates the bytes that are stored about a machine. MAC addresses and disk
	// identities count several times, because the machine row, the table evidence and their indexes
	// repeat them.
	machineSizeQuery = db.Define("unapproved-storage/measure", `
SELECT CAST(4 * (octet_length(macs) + octet_length(disks))
 + coalesce((SELECT octet_length(document) FROM sysinfos WHERE server_uuid = $1), 0)
 + coalesce((SELECT octet_length(document) FROM burn_ins WHERE server_uuid = $1), 0)
 + coalesce((SELECT sum(octet_length(document)) FROM collections WHERE server_uuid = $1), 0)
 + coalesce((SELECT sum(octet_length(m.own) + octet_length(s.document))
   FROM machine_settings m JOIN setting_sets s ON s.set_id = m.set_id WHERE m.server_uuid = $1), 0)
 + coalesce((SELECT sum(100 + 2 * octet_length(identity)) FROM disk_locations WHERE server_uuid = $1), 0) AS bigint)
FROM registrations WHERE server_uuid = $1`)
	chargeQuery     = db.Define("unapproved-storage/get", `SELECT source, bytes FROM unapproved_storage WHERE id = $1`)
	addChargeQuery  = db.Define("unapproved-storage/add", `INSERT INTO unapproved_storage (id, source, bytes) VALUES ($1, $2, $3)`)
	chargedToQuery  = db.Define("unapproved-storage/of-source", `SELECT id FROM unapproved_storage WHERE source = $1 ORDER BY id`)
	dropChargeQuery = db.Define("unapproved-storage/drop", `DELETE FROM unapproved_storage WHERE id = $1`)

	storageTotalQuery = db.Define("unapproved-totals/get", `SELECT bytes FROM unapproved_totals WHERE source = $1`)
	addToTotalQuery   = db.Define("unapproved-totals/add", `
INSERT INTO unapproved_totals (source, bytes) VALUES ($1, $2) ON CONFLICT (source) DO UPDATE SET bytes = unapproved_totals.bytes + excluded.bytes`)
	largeTotalsQuery    = db.Define("unapproved-totals/large", `SELECT source, bytes FROM unapproved_totals WHERE source > '' AND bytes > $1 ORDER BY source`)
	dropEmptyTotalQuery = db.Define("unapproved-totals/drop", `DELETE FROM unapproved_totals WHERE source = $1 AND bytes <= 0`)
)

const (
	keySourcePrefix = "key "
	allAnonymous    = "anonymous clients"
)

// A storageBudget limits the bytes that are stored about the unapproved machines from one source. A
// source is a booter's key, a prefix of anonymous clients' addresses, or allAnonymous.
type storageBudget struct {
	source string
	bytes  int64
}

// storageBudgets returns the budgets against which the unapproved machines from a source count. An
// anonymous source has its own budget, and also shares one with all anonymous clients.
func storageBudgets(source string) []storageBudget {
	if strings.HasPrefix(source, keySourcePrefix) {
		return []storageBudget{{source, ratelimit.BooterStorage}}
	}
	return []storageBudget{{source, ratelimit.SourceStorage}, {allAnonymous, ratelimit.AnonymousStorage}}
}

// FindFullStorageBudgets returns the storage budgets that are so full that they may refuse the next
// unapproved machine of ordinary size. The quantities are in MiB.
func FindFullStorageBudgets(from db.Querier) (full []api.DiscoveryQuota, err error) {
	var sources []string
	err = from.Each(largeTotalsQuery, []any{ratelimit.SourceStorage - ratelimit.LargeMachineStorage}, func(scan db.Scan) error {
		var source string
		var used int64
		if err := scan(&source, &used); err != nil {
			return err
		}
		budget := storageBudgets(source)[0].bytes
		if source == allAnonymous {
			budget = ratelimit.AnonymousStorage
		}
		if used+ratelimit.LargeMachineStorage > budget {
			sources = append(sources, source)
			full = append(full, api.DiscoveryQuota{Name: "MiB of unapproved machines from " + source,
				Used: int(budget >> 20), Cap: int(budget >> 20), Expires: int(lifecycle.UnapprovedDeadline / time.Second)})
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	for i := range full {
		keyID, isKey := strings.CutPrefix(sources[i], keySourcePrefix)
		if !isKey {
			continue
		}
		b, err := FindBooterOfKey(from, keyID)
		if err != nil {
			return nil, err
		}
		if b != nil {
			full[i].Booter = b.Name
		}
	}
	return full, nil
}

// ChargeWaitingMachine counts what is now stored about a machine against the caller's
// budget, if the machine waits for approval. It fails if that exceeds the budget.
func (t *Tx) ChargeWaitingMachine(m *Machine) error {
	if !isWaiting(m.StoredState) {
		return nil
	}
	var size int64
	if _, err := t.Get(machineSizeQuery, []any{m.UUID}, &size); err != nil {
		return err
	}
	return t.chargeStorage(m.UUID, size)
}

// ChargeConflict is like ChargeWaitingMachine, for a machine that has no registration because its
// identity conflicts with that of a known machine.
func (t *Tx) ChargeConflict(m *api.Machine) error {
	var size int64
	for _, e := range evidenceRows(m) {
		size += int64(100 + 4*len(e.value)) // estimates the identifier's rows and index entries
	}
	return t.chargeStorage(m.ID, size)
}

// ChargedToKey returns the machines that count against the storage budget of a key, because that key
// reported them last. It gives the UUID of a machine that awaits approval, and the ID of a machine
// with an identity conflict.
func (t *Tx) ChargedToKey(keyID string) ([]string, error) {
	return db.Select[string](t, chargedToQuery, keySourcePrefix+keyID)
}

func isWaiting(s api.RegistrationState) bool { return s == api.Pending || s == api.AwaitingSetup }

// chargeStorage counts size bytes for the machine with this ID against the caller's storage budgets,
// in place of any earlier charge. It fails with CodeTooMany if that exceeds a budget.
func (t *Tx) chargeStorage(id string, size int64) error {
	size = max(size, ratelimit.MinMachineStorage)
	source := "address " + ratelimit.SourcePrefix(t.Caller.Source)
	if t.Caller.KeyID != "" {
		source = keySourcePrefix + t.Caller.KeyID
	}
	var prevSource string
	var prevSize int64
	if _, err := t.Get(chargeQuery, []any{id}, &prevSource, &prevSize); err != nil {
		return err
	}
	if prevSource == source && prevSize >= size {
		return nil // the existing charge covers it
	}
	if err := t.releaseStorage(id); err != nil {
		return err
	}
	for _, b := range storageBudgets(source) {
		var used int64
		if _, err := t.Get(storageTotalQuery, []any{b.source}, &used); err != nil {
			return err
		}
		if size > ratelimit.LargeMachineStorage {
			b.bytes /= 4 // so that a few padded reports cannot keep ordinary machines out
		}
		if used+size > b.bytes {
			p := api.Problemf(api.CodeTooMany,
				"cannot store this machine's %d KiB: unapproved machines from %s already take %d of %d MiB; "+
					"approve or delete some, enroll with a token, or wait: inactive ones expire after %s",
				size>>10, b.source, used>>20, b.bytes>>20, FormatDays(lifecycle.UnapprovedDeadline))
			p.RetryAfter = 600
			return p
		}
		if _, err := t.Exec(addToTotalQuery, b.source, size); err != nil {
			return err
		}
	}
	_, err := t.Exec(addChargeQuery, id, source, size)
	return err
}

// releaseStorage removes a machine's charge, if it has any, from the storage budgets.
func (t *Tx) releaseStorage(id string) error {
	var source string
	var size int64
	found, err := t.Get(chargeQuery, []any{id}, &source, &size)
	if err != nil {
		return err
	}
	if !found {
		return nil
	}
	if err := t.UpdateOne(dropChargeQuery, id); err != nil {
		return err
	}
	for _, b := range storageBudgets(source) {
		if _, err := t.Exec(addToTotalQuery, b.source, -size); err != nil {
			return err
		}
		if _, err := t.Exec(dropEmptyTotalQuery, b.source); err != nil {
			return err
		}
	}
	return nil
}

// PurgeEnded deletes an ended enrollment token, enrollment window or workload claim, and reports whether
// it did. deleteQuery is the DELETE statement. Its parameters are the row's key and the time before
// which the row must have ended. The statement checks that time, although the caller has done so too,
// because another process may have reopened an enrollment window since.
func (t *Tx) PurgeEnded(deleteQuery *db.Query, key string) (bool, error) {
	n, err := t.Exec(deleteQuery, key, t.Now.Add(-EndedRetention))
	return n > 0, err
}
