package hardware

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
)

var (
	// inventoryList selects each node with its machine's newest hardware inventory. The inventory is NULL
	// if it did not come from the node's agent, as is the case just after enrollment.
	inventoryList = db.DefineList(&db.List{
		Name:   "collections/now",
		Key:    []db.Key{db.IntKey("created_at"), db.TextKey("node_id")},
		Within: "node_id IN " + db.LimitedNodes,
		Select: `SELECT created_at, node_id, hostname, (
SELECT CASE WHEN c.source = 'host' AND c.node_id = nodes.node_id THEN c.document END FROM collections c
WHERE c.server_uuid = nodes.server_uuid ORDER BY c.number DESC LIMIT 1) FROM nodes`,
	})
	disksOfNodesQuery = db.DefineLookup("disks/of-nodes", `
SELECT `+store.DiskColumns+` FROM disks WHERE node_id IN %s ORDER BY node_id, created_at, disk_id`)

	unadoptedRegistrationList = db.DefineList(&db.List{Name: "registrations/unadopted", Key: []db.Key{db.TextKey("server_uuid")},
		Select: `SELECT server_uuid, server_uuid, manufacturer, product, serial, hostname, state, last_seen FROM registrations`})
	unadoptedConflictList = db.DefineList(&db.List{Name: "machines/unadopted", Key: []db.Key{db.TextKey("machine_id")},
		Select: `SELECT machine_id, uuid, '', product, serial, '', state, last_seen FROM machines`})
)

// unadoptedDiskCursor names the paging cursors of UnadoptedDisks. Such a cursor identifies the first
// disk of the next page by its node's creation time, its node's ID and its device path.
const unadoptedDiskCursor = "disks/unadopted"

var unadoptedDiskKey = []db.Key{db.IntKey("created_at"), db.TextKey("node_id"), db.TextKey("path")}

// nodeInventory is a row of inventoryList.
type nodeInventory struct {
	createdAt    int64
	id, hostname string
	disks        []api.HardwareDisk
}

func scanNodeInventory(scan db.Scan) (n nodeInventory, err error) {
	var h struct{ Disks []api.HardwareDisk }
	if err := scan(&n.createdAt, &n.id, &n.hostname, db.JSON(&h)); err != nil {
		return n, fmt.Errorf("inventory of node %s: %w", n.id, err)
	}
	n.disks = h.Disks
	return n, nil
}

// UnadoptedDisks returns one page of the disks that are attached to nodes but are not part
// of the fleet. Such disks have no database rows, and must be found in the nodes' hardware inventories.
// To bound the cost, one call reads at most f.Limit nodes, so a page may be short although more follow.
func (s *Service) UnadoptedDisks(ctx context.Context, f api.UnadoptedDiskFilter) (page api.Page[api.UnadoptedDisk], err error) {
	limit, err := db.PageSize(f.Paging)
	if err != nil {
		return page, err
	}
	q := inventoryList.Page(api.Paging{Limit: limit})
	q.Where("state <> 'decommissioned'")
	q.EqualReference("node_id", f.NodeID, store.NodeReference)
	var firstNode, firstPath string
	if f.After != "" {
		key, err := db.DecodeCursor(unadoptedDiskCursor, unadoptedDiskKey, f.After)
		if err != nil {
			return page, err
		}
		firstNode, firstPath = key[1].(string), key[2].(string)
		q.Where("(created_at, node_id) >= ($1, $2)", key[0], firstNode)
	}
	var nodes api.Page[nodeInventory]
	matches := func(api.NodeDisk) bool { return true } // replaced below if f has a selector
	known, err := db.Load(ctx, s.Snapshot, "listing unadopted disks", func(r *db.ReadTx) (_ knownDisks, err error) {
		if f.Selector != "" {
			if matches, _, err = store.DiskMatcher(r, f.Selector); err != nil {
				return knownDisks{}, err
			}
		}
		if nodes, err = db.ReadPage(r, q, scanNodeInventory); err != nil {
			return knownDisks{}, err
		}
		return findKnownDisks(r, nodes.Items)
	})
	if err != nil {
		return page, err
	}

	disks := []api.UnadoptedDisk{}
	for _, n := range nodes.Items {
		if err := ctx.Err(); err != nil {
			return page, err
		}
		isOmitted := func(u api.UnadoptedDisk) bool {
			onEarlierPage := u.NodeID == firstNode && u.Disk.Path < firstPath
			return onEarlierPage || !matches(api.NodeDisk{NodeID: u.NodeID, Disk: u.Disk.Disk})
		}
		disks = append(disks, slices.DeleteFunc(known.unadoptedOf(n), isOmitted)...)
		if len(disks) > limit && disks[limit-1].NodeID != disks[len(disks)-1].NodeID {
			break // the page was full before this node's disks, and one of them can serve as the cursor
		}
	}
	page = cutUnadoptedDisks(disks, nodes, limit)
	err = s.Snapshot(ctx, "finding other uses of disks", func(r *db.ReadTx) error { return noteOtherUses(r, page.Items) })
	return page, err
}

// cutUnadoptedDisks cuts the given disks down to a page of limit items, and sets the cursor of the next
// page. The argument nodes is the page of nodes on which the disks were found. If all disks fit but more
// nodes follow, the cursor points just after the last of the given nodes.
func cutUnadoptedDisks(disks []api.UnadoptedDisk, nodes api.Page[nodeInventory], limit int) api.Page[api.UnadoptedDisk] {
	for i := limit; i < len(disks); i++ {
		next, last := disks[i], disks[i-1]
		if next.NodeID == last.NodeID && next.Disk.Path == last.Disk.Path {
			continue // a faulty agent reported a path twice, and a cursor cannot point between the two
		}
		n := nodes.Items[slices.IndexFunc(nodes.Items, func(n nodeInventory) bool { return n.id == next.NodeID })]
		return api.Page[api.UnadoptedDisk]{Items: disks[:i], Next: db.EncodeCursor(unadoptedDiskCursor, n.createdAt, n.id, next.Disk.Path)}
	}
	page := api.Page[api.UnadoptedDisk]{Items: disks}
	if nodes.Next != "" {
		n := nodes.Items[len(nodes.Items)-1]
		afterNode := n.id + "0" // sorts just after the node's ID
		page.Next = db.EncodeCursor(unadoptedDiskCursor, n.createdAt, afterNode, "")
	}
	return page
}

// knownDisks holds the stored records and health of some nodes' disks, and the firmware minimums.
type knownDisks struct {
	records  map[string][]api.NodeDisk // by node ID
	health   store.DiskHealthRows
	minimums []api.FirmwareMinimum
}

func findKnownDisks(r *db.ReadTx, nodes []nodeInventory) (k knownDisks, err error) {
	k.records = map[string][]api.NodeDisk{}
	ids := db.ColumnOf(nodes, func(n nodeInventory) string { return n.id })
	if err := r.EachBatch(disksOfNodesQuery, ids, func(scan db.Scan) error {
		d, err := store.ScanNodeDisk(scan)
		k.records[d.NodeID] = append(k.records[d.NodeID], d)
		return err
	}); err != nil {
		return k, err
	}
	if k.health, err = store.FindDiskHealthOf(r, ids); err != nil {
		return k, err
	}
	k.minimums, err = store.FindFirmwareMinimums(r)
	return k, err
}

// unadoptedOf returns the disks in a node's inventory that are not in service on that node. A disk that
// the node once had gets its PreviousDiskID. The caller has to pass the result to noteOtherUses, which
// adds what is known about the disks elsewhere in the fleet.
func (k knownDisks) unadoptedOf(n nodeInventory) (all []api.UnadoptedDisk) {
	attached := disklayout.Recognize(n.disks, k.records[n.id])
	// The cursor of UnadoptedDisks relies on this order.
	slices.SortStableFunc(attached, func(a, b disklayout.Attached) int { return strings.Compare(a.Path, b.Path) })
	for _, d := range slices.DeleteFunc(attached, disklayout.Attached.InService) {
		u := api.UnadoptedDisk{
			NodeID: n.id, Hostname: n.hostname, Disk: d.Hardware(), Name: d.Name,
			Refused: cmp.Or(d.Reserved, inventory.AdoptionBlocker(d.Identified)),
		}
		u.Health = k.health.Of(n.id, d.Disk).DiskHealth
		u.Warnings = inventory.AdoptionWarnings(u.Disk, u.Health, k.minimums)
		if d.Record.State == api.DiskDecommissioned {
			u.PreviousDiskID = d.Record.ID
		}
		all = append(all, u)
	}
	return all
}

// noteOtherUses sets the Refused field of the disks that cannot be adopted because they are being erased,
// or are in service on another node.
func noteOtherUses(r *db.ReadTx, all []api.UnadoptedDisk) error {
	var disks []api.Disk
	for _, u := range all {
		disks = append(disks, u.Disk.Disk)
	}
	erasing, err := DescribeErasures(r, disks...)
	if err != nil {
		return err
	}
	fleet, err := store.FindDisksInService(r, disks...)
	for i, u := range all {
		all[i].Refused = cmp.Or(erasing[u.Disk.PreciseIdentity()], u.Refused)
		if k, found := fleet.Elsewhere(u.Disk.Disk, u.NodeID); found {
			all[i].Refused = store.DescribeMisplaced(k)
		}
	}
	return err
}

// nextEnrollmentStep maps a registration state to the next step that brings the machine into the
// fleet.
var nextEnrollmentStep = map[api.RegistrationState]string{
	api.Pending:       "muster machine approve --code CODE, with the code the machine displays",
	api.AwaitingSetup: "muster machine approve",
	api.SettingUp:     "wait for its setup to finish",
}

// UnadoptedMachines returns one page of the machines that are known but are not part of the
// fleet: first the registered ones, then those whose identity conflicts with that of another
// machine. The cursor tells which of the two lists continues. They are queried separately, because
// neither SQLite nor PostgreSQL can return one page of their union without sorting all of it.
func (s *Service) UnadoptedMachines(ctx context.Context, f api.UnadoptedMachineFilter) (page api.Page[api.UnadoptedMachine], err error) {
	limit, err := db.PageSize(f.Paging)
	if err != nil {
		return page, err
	}
	conflicts := f.Paging
	_, cursorErr := db.DecodeCursor(unadoptedConflictList.Name, unadoptedConflictList.Key, f.After)
	continuesConflicts := cursorErr == nil
	if !continuesConflicts {
		q := unadoptedRegistrationList.Page(f.Paging)
		q.Where("state NOT IN ('approved', 'disabled')")
		q.Search(f.Search, "server_uuid", "hostname", "serial", "product")
		if page, err = db.QueryPage(ctx, s.DB, "listing unadopted machines", q, s.scanUnadoptedMachine); err != nil {
			return page, err
		}
		if page.Next != "" {
			return page, nil
		}
		// The registrations are exhausted, so conflicting machines fill the rest of the page.
		conflicts = api.Paging{After: db.EncodeCursor(unadoptedConflictList.Name, ""), Limit: limit - len(page.Items)}
		if conflicts.Limit == 0 {
			page.Next = conflicts.After
			return page, nil
		}
	}
	q := unadoptedConflictList.Page(conflicts)
	q.Where("state = 'conflict'")
	q.Search(f.Search, "uuid", "serial", "product")
	rest, err := db.QueryPage(ctx, s.DB, "listing unadopted machines", q, s.scanUnadoptedMachine)
	return api.Page[api.UnadoptedMachine]{Items: append(page.Items, rest.Items...), Next: rest.Next}, err
}

func (s *Service) scanUnadoptedMachine(scan db.Scan) (m api.UnadoptedMachine, err error) {
	var id string
	err = scan(&id, &m.ServerUUID, &m.Vendor, &m.Part, &m.Serial, &m.Hostname, &m.State, &m.LastSeen)
	m.Next = nextEnrollmentStep[api.RegistrationState(m.State)]
	if m.State == string(api.MachineConflict) {
		m.Next = "muster machine show " + id
	} else if at, ok := s.LastHeartbeat(id); ok && at.After(m.LastSeen) {
		m.LastSeen = at
	}
	return m, err
}
