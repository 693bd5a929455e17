package registration

import (
	"context"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/status"
)

var (
	allMachinesQuery    = db.Define("views/machines", `SELECT `+store.HardwareColumns+` FROM machines ORDER BY machine_id`)
	allBootRecordsQuery = db.Define("views/boot-records", `SELECT `+store.BootRecordColumns+` FROM boot_records ORDER BY mac`)
	allNodesQuery       = db.Define("views/nodes", `SELECT `+store.NodeColumns+` FROM nodes ORDER BY created_at, node_id`)
	allExpectedQuery    = db.Define("views/expected", `
SELECT `+store.ExpectedColumns+` FROM expected_machines ORDER BY imported_at, expected_id`)
	allCollectionsQuery = db.Define("views/collections", `
SELECT server_uuid, max(number), max(collected_at) FROM collections GROUP BY server_uuid`)

	operatorChangesQuery = db.Define("views/operator-changes", `
SELECT subject FROM audit
WHERE seq > $1 AND seq <= $2 AND (actor LIKE 'operator:%' OR actor LIKE 'key:%') AND subject NOT LIKE 'request/%'
ORDER BY seq DESC LIMIT $3`)
)

// A ViewReader reads the records from which machine views are joined. It decodes only the
// inventories that have changed since its previous read. It is not safe for concurrent use.
type ViewReader struct {
	s           *Service
	inventories map[string]inventorySummary // by server UUID
}

// An inventorySummary is the summary of a machine's newest inventory. The inventory's number and
// collection time tell whether a cached summary is still current.
type inventorySummary struct {
	number, collectedAt int64
	status.Hardware
}

// NewViewReader returns a reader with an empty cache.
func (s *Service) NewViewReader() *ViewReader { return &ViewReader{s: s} }

// Read returns the records of all servers. It fills in the hardware, the installs, the booters
// and the boot policy of f.
func (v *ViewReader) Read(ctx context.Context, f *status.Fleet) (all status.Records, err error) {
	err = v.s.LongSnapshot(ctx, "reading all machines", func(r *db.ReadTx) (err error) {
		if all, err = v.s.findAllRecords(r); err != nil {
			return err
		}
		if f.Hardware, err = v.readHardware(r); err != nil {
			return err
		}
		if err := netboot.ReadBootForecast(r, f); err != nil {
			return err
		}
		f.Installs, err = db.Collect(r, runningLogsQuery, nil, store.ScanInstallLog)
		return err
	})
	return all, err
}

func (s *Service) findAllRecords(r *db.ReadTx) (all status.Records, err error) {
	if all.Registrations, err = s.FindAllRegistrations(r); err != nil {
		return all, err
	}
	if all.Machines, err = store.ListHardware(r, allMachinesQuery); err != nil {
		return all, err
	}
	if all.Expected, err = store.FindExpected(r, allExpectedQuery); err != nil {
		return all, err
	}
	if err := addExpectedProgress(r, all.Expected); err != nil {
		return all, err
	}
	boots, err := store.FindBootRecords(r, allBootRecordsQuery)
	if err != nil {
		return all, err
	}
	for _, b := range boots {
		all.BootRecords = append(all.BootRecords, b.BootRecord)
	}
	if err := store.MarkProxied(r, all.BootRecords); err != nil {
		return all, err
	}
	links, err := store.FindLinks(r)
	if err != nil {
		return all, err
	}
	err = r.Each(allNodesQuery, nil, func(scan db.Scan) error {
		n, err := store.ScanNode(scan)
		n.Link = links[n.ID]
		all.Nodes = append(all.Nodes, n)
		return err
	})
	return all, err
}

// readHardware returns a summary of each machine's newest inventory, by server UUID, and refreshes the cache.
func (v *ViewReader) readHardware(r *db.ReadTx) (map[string]status.Hardware, error) {
	newest := make(map[string]inventorySummary, len(v.inventories))
	if err := r.Each(allCollectionsQuery, nil, func(scan db.Scan) error {
		var uuid string
		var summary inventorySummary
		err := scan(&uuid, &summary.number, &summary.collectedAt)
		newest[uuid] = summary
		return err
	}); err != nil {
		return nil, err
	}
	summaries := make(map[string]status.Hardware, len(newest))
	for uuid, summary := range newest {
		if cached := v.inventories[uuid]; cached.number == summary.number && cached.collectedAt == summary.collectedAt {
			summary = cached
		} else {
			c, err := store.FindLatestCollection(r, uuid)
			if err != nil {
				return nil, err
			}
			h, err := c.Hardware()
			if err != nil {
				return nil, fmt.Errorf("inventory of %s: %w", uuid, err)
			}
			summary.Hardware = status.SummarizeHardware(h)
		}
		newest[uuid] = summary
		summaries[uuid] = summary.Hardware
	}
	v.inventories = newest
	return summaries, nil
}

// MachineRecords reads the records of one server, whose IDs are in k, and leaves out those that no longer
// exist. If the server is a node, the node in the result says whether its agent is connected.
func (s *Service) MachineRecords(ctx context.Context, k status.Keys) (found status.Records, err error) {
	err = s.Snapshot(ctx, "reading a machine's records", func(r *db.ReadTx) (err error) {
		found = status.Records{}
		if err := s.addRegistrationAndNode(r, k.ServerUUID, &found); err != nil {
			return err
		}
		if found.Machines, err = store.ListHardware(r, store.HardwareByIDQuery, k.MachineID); err != nil {
			return err
		}
		for i := range found.Machines {
			if err := addConflicting(r, &found.Machines[i]); err != nil {
				return err
			}
		}
		for _, mac := range k.MACs {
			b, err := store.FindBootRecord(r, mac)
			if err != nil {
				return err
			}
			if public := b.Public(); !public.Synthesized {
				found.BootRecords = append(found.BootRecords, public)
			}
		}
		if err := store.MarkProxied(r, found.BootRecords); err != nil {
			return err
		}
		found.Expected, err = store.FindExpected(r, expectedByIDQuery, k.ExpectedID)
		for i := range found.Expected {
			// An expected machine (one that was imported in advance) shows the progress of its registration.
			x := &found.Expected[i]
			x.Note = k.ExpectedNote
			if len(found.Registrations) > 0 {
				x.State, x.NodeID = found.Registrations[0].State, found.Registrations[0].NodeID
			}
		}
		return err
	})
	for i := range found.Nodes {
		s.MarkConnected(&found.Nodes[i])
	}
	return found, err
}

// addRegistrationAndNode adds a machine's registration and node to found, if it has them.
func (s *Service) addRegistrationAndNode(r *db.ReadTx, uuid string, found *status.Records) error {
	stored, err := store.FindRegistration(r, uuid)
	if err != nil {
		return err
	}
	if stored == nil {
		return nil
	}
	tombstone, err := store.FindTombstone(r, uuid)
	if err != nil {
		return err
	}
	if tombstone != nil {
		stored.Tombstone = &tombstone.Expunged
	}
	found.Registrations = []api.Registration{s.PublicRegistration(stored)}
	n, err := store.FindNode(r, uuid)
	if err != nil {
		return err
	}
	if n.ID == "" {
		return nil
	}
	n.Link, err = store.FindLink(r, n.ID)
	found.Nodes = []api.Node{n}
	return err
}

// ChangedByOperators returns the IDs and MAC addresses of the machine records that operators
// and API keys changed between two change feed positions. The argument limit is the most changes that it
// looks at, starting from the newest. An ID may occur more than once.
func (s *Service) ChangedByOperators(ctx context.Context, after, upTo int64, limit int) (ids []string, err error) {
	prefixes := []string{
		store.NodeSubject(""), store.RegistrationSubject(""), store.MachineSubject(""),
		store.BootRecordSubject(""), store.ExpectedSubject(""),
	}
	subjects, err := db.QueryRows[string](ctx, s.DB, "reading recent changes", operatorChangesQuery, after, upTo, limit)
	for _, subject := range subjects {
		for _, prefix := range prefixes {
			if id, found := strings.CutPrefix(subject, prefix); found {
				ids = append(ids, id)
			}
		}
	}
	return ids, err
}
