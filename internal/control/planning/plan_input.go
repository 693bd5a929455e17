package planning

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/work"
	"muster.internal/internal/sys/safego"
)

var (
	fleetNodesQuery = defineNodeQuery("fleet/nodes", "node_id", `
SELECT `+store.NodeColumns+`, policy_seq FROM nodes WHERE state <> 'decommissioned' AND %s`)
	fleetRegistrationsQuery = defineNodeQuery("fleet/registrations", "server_uuid", `
SELECT server_uuid, state, rev, source, refreshed_at, disk_layout FROM registrations WHERE node_id <> '' AND %s`)
	fleetAddressesQuery = defineNodeQuery("fleet/addresses", "server_uuid", `
SELECT mac, server_uuid, address FROM boot_records WHERE server_uuid <> '' AND %s ORDER BY mac`)
	fleetDisksQuery = defineNodeQuery("fleet/disks", "node_id", `
SELECT disk_id, node_id, policy, state, labels, member, missing_since, replaced_by, encrypted AND NOT member FROM disks
WHERE state <> 'decommissioned' AND %s ORDER BY node_id, disk_id`)
	fleetReportsQuery     = defineNodeQuery("fleet/reports", "node_id", `SELECT node_id, digest FROM node_reports WHERE slot = 'newest' AND %s`)
	fleetMirrorsQuery     = defineNodeQuery("fleet/mirrors", "node_id", `SELECT node_id, kind, digest FROM node_mirrors WHERE %s`)
	fleetGenerationsQuery = defineNodeQuery("fleet/generations", "node_id", `
SELECT node_id, max(generation) FROM declarations WHERE %s GROUP BY node_id`)
	fleetHoldsQuery  = db.Define("fleet/holds", `SELECT node_id, generation FROM node_holds WHERE `+store.IsUnsettledHold)
	fleetFaultsQuery = db.Define("fleet/faults", `
SELECT n.node_id, c.since FROM conditions c JOIN nodes n ON n.server_uuid = c.server_uuid
WHERE n.state <> 'decommissioned' AND `+store.IsOpenCritical+`
 AND n.server_uuid NOT IN (`+store.SelectFirstBootWaits+`)`)  // those get no work anyway, and must not use up the limit
	anyLeavingDiskQuery  = db.Define("fleet/leaving-disk", `SELECT 1 FROM disks WHERE state <> 'decommissioned' AND policy <> 'in_service' LIMIT 1`)
	firstAuditEntryQuery = db.Define("audit/first", `SELECT hash FROM (`+db.SelectWithExcerpts(`seq = 1`)+`) given`)
	liveClaimsQuery      = db.Define("claims/live", store.SelectClaims+` WHERE c.state <> 'released' ORDER BY c.node_id, c.disk_id, c.holder`)
)

// FleetState is a consistent snapshot of the planner's inputs. The data it points to is
// shared with later snapshots and must not be modified, except that the reader's owner
// may update the nodes' connection status.
type FleetState struct {
	Planned         bool // false if there is nothing to plan
	Target          api.BlueprintTarget
	Blueprint       *api.Blueprint   // nil if there is no target yet
	Modules         []module.Module  // the desired module versions
	Secrets         map[string]int64 // the newest version of each secret
	Budget          api.Budget
	QuorumPolicy    api.QuorumPolicy
	Quorums         []*quorums.Quorum              // the open ones; their nodes have no connection status
	Booters         []api.BooterStatus             // read only while there is a reboot rollout
	Obstacles       map[string]work.Obstacle       // to a turn, by node ID; read only during a reboot rollout
	Seed            uint64                         // constant for the lifetime of the fleet
	NextBlueprintID string                         // ID for a blueprint planned from this state
	Nodes           []FleetNode                    // nodes in the fleet or in the blueprint, sorted by ID
	Lost            map[string]blueprint.LostState // see planner.Input
	Incarnation     int64                          // likewise
	Version         int64                          // unchanged while only last-seen times and similar bookkeeping change
	ReadAt          time.Time                      // just after the snapshot was opened
}

// FleetNode is a node together with its agent's latest reports.
type FleetNode struct {
	api.Node
	PolicySeq          int64 // see planner.Node
	Registration       api.RegistrationState
	ReservedAddress    string   // address reserved in its boot record
	OtherReserved      []string // those of its other NICs
	SourceAddress      string   // address that it registered from
	FirstBootWait      string   // see planner.Node
	HasInventory       bool     // the machine has reported inventory since this node was created
	Disks              []api.NodeDisk
	OwnDisks           []blueprint.OwnDisk // the disks that its own resources mount
	Claims             []api.Claim         // claims by other schedulers on the node or its disks
	DeclaredGeneration int64               // generation of the latest published declaration
	PlannedGeneration  int64               // the node's generation in the blueprint that this declaration came from
	// Lagging holds the generations that were published although a newer share of the
	// blueprint was not, each with its PlannedGeneration.
	Lagging         map[int64]int64
	Own             resource.Declaration // the node's own declaration that is in effect
	OwnReverted     bool                 // its agent has reverted a newer one
	DeliveryFailure *api.DeliveryFailure
	KeyHolder       bool      // an admin has allowed it to run the control plane
	Held            bool      // its agent keeps a declaration that the database lost
	Unchecked       bool      // its agent has not reported since the database went back in time
	FaultySince     time.Time // see planner.Node
	ReportedState

	Reboot          RebootState
	InitrdOnlyImage string // as in api.NodeDetail
}

// FleetReader reads the fleet state incrementally: the small tables after any change, and of the
// others only the rows of nodes that were written to. It decodes only the agent reports that
// changed. It is not safe for concurrent use.
type FleetReader struct {
	s     *Service
	cache map[string]*nodeCache // keyed by node ID
	disks map[string]api.NodeDisk
	seed  uint64
	nodes nodeRows

	last    FleetState
	mark    db.WriteMark // the last write that last includes
	fullAt  time.Time    // when every node was last read
	refresh bool
}

// FullReadInterval is how often a reader reads every node, in case the database was edited by hand.
const FullReadInterval = 10 * time.Minute

// nodeCache caches a node's decoded reports, with the revision and digests that they came
// from.
type nodeCache struct {
	registrationRev                          int64
	report, owned, profile, software, health []byte // digests
	reported                                 ReportedState
	observed                                 planner.ObserveCache

	declared, planned int64 // as DeclaredGeneration and PlannedGeneration

	ownRevision string // identifies own
	own         resource.Declaration
}

// NewFleetReader returns a reader with an empty cache.
func (s *Service) NewFleetReader() *FleetReader {
	f := &FleetReader{s: s}
	f.resetCache()
	return f
}

func (f *FleetReader) resetCache() {
	f.cache, f.disks, f.last = map[string]*nodeCache{}, map[string]api.NodeDisk{}, FleetState{Version: f.last.Version}
	f.nodes = nodeRows{}
}

// Refresh makes the next read return a new version, with the bookkeeping that does not count as a
// change, such as the booters' positions.
func (f *FleetReader) Refresh() { f.refresh = true }

// Read returns the current fleet state. If there has never been anything to plan, it
// omits the nodes.
func (f *FleetReader) Read(ctx context.Context, now time.Time) (state FleetState, err error) {
	return f.readCached(ctx, now, false)
}

// ReadAll is like Read, but always includes the nodes.
func (f *FleetReader) ReadAll(ctx context.Context, now time.Time) (state FleetState, err error) {
	return f.readCached(ctx, now, true)
}

func (f *FleetReader) readCached(ctx context.Context, now time.Time, includeNodes bool) (state FleetState, err error) {
	nextID, err := f.s.NewUUID(now.UnixMilli())
	if err != nil {
		return state, err
	}
	err = f.s.LongSnapshot(ctx, "reading the fleet", func(r *db.ReadTx) error {
		defer func() { f.s.rowsRead.Add(float64(r.RowsRead())) }()
		writes, err := db.FindWritesAfter(r, f.mark)
		if err != nil {
			return err
		}
		defer func(at time.Time) { state.ReadAt = at }(f.s.Now())
		writes.Unknown = writes.Unknown || now.Sub(f.fullAt).Abs() >= FullReadInterval
		state = FleetState{NextBlueprintID: nextID, Version: f.last.Version}
		if !f.last.Planned || f.refresh || writes.Changed || writes.Unknown {
			state.Version++
		} else if writes.Mark == f.mark {
			state = f.last
			state.NextBlueprintID = nextID
			return nil
		}
		if err := safego.Call(func() error { return f.loadState(r, &state, includeNodes, writes) }); err != nil {
			f.resetCache() // the cache may be partly updated
			return err
		}
		if f.last, f.mark, f.refresh = state, writes.Mark, false; writes.Unknown {
			f.fullAt = now
		}
		return nil
	})
	return state, err
}

func (f *FleetReader) loadState(r *db.ReadTx, state *FleetState, includeNodes bool, writes db.Writes) (err error) {
	if state.Seed, err = f.readSeed(r); err != nil {
		return err
	}
	if state.Target, state.Blueprint, err = f.s.FindTargetBlueprint(r); err != nil {
		return err
	}
	if state.Budget, err = f.s.findBudget(r); err != nil {
		return err
	}
	wanted, err := store.FindModules(r, store.DesiredModulesQuery)
	if err != nil {
		return err
	}
	for _, v := range wanted {
		state.Modules = append(state.Modules, *v.Document)
	}
	state.Planned = state.Blueprint != nil || len(wanted) > 0
	if !state.Planned {
		state.Planned, err = r.Get(anyLeavingDiskQuery, nil, new(int))
	}
	if err == nil && !state.Planned {
		state.Planned, err = r.Get(store.AnyDrainingMemberQuery, nil, new(int))
	}
	if err != nil || !state.Planned && !includeNodes {
		f.nodes = nodeRows{} // they miss these writes
		return err
	}
	if err := f.loadQuorums(r, state); err != nil {
		return err
	}
	if state.Secrets, err = findNewestSecrets(r); err != nil {
		return err
	}
	if state.Lost, err = f.s.FindLostStates(r); err != nil {
		return err
	}
	recovery, err := history.FindState(r, f.s.Signer)
	if state.Incarnation = recovery.Incarnation; err != nil {
		return err
	}
	if hasReboots(state.Blueprint) {
		if state.Booters, err = store.FindBooters(r); err != nil {
			return err
		}
		if state.Obstacles, err = store.FindTurnObstacles(r, work.Reboot); err != nil {
			return err
		}
	}
	if err := f.updateNodes(r, state.Blueprint, writes); err != nil {
		return err
	}
	state.Nodes = f.nodes.clone()
	return loadExceptions(r, state.Nodes, f.nodes.at)
}

// readSeed derives the planner's seed from the first audit entry, which is unique to a
// fleet and never changes.
func (f *FleetReader) readSeed(r *db.ReadTx) (uint64, error) {
	if f.seed != 0 {
		return f.seed, nil
	}
	hash := ""
	if found, err := r.Get(firstAuditEntryQuery, nil, &hash); err != nil || !found {
		return 0, err
	}
	sum := sha256.Sum256([]byte(hash))
	f.seed = binary.BigEndian.Uint64(sum[:])
	return f.seed, nil
}

// loadNodes reads the nodes in r's scope that are in the fleet or in b. Whatever it reads must be in
// a table whose writes db.FindWritesAfter reports; loadExceptions is for the others.
func (f *FleetReader) loadNodes(r *nodeScope, b *api.Blueprint) ([]FleetNode, error) {
	size := len(r.ids)
	if r.whole {
		size = len(f.nodes.all)
	}
	at := make(map[string]int, size) // index by node ID
	all := slices.Grow([]FleetNode(nil), size)
	add := func(scan db.Scan) error {
		n, err := store.ScanNode(scan)
		at[n.ID] = len(all)
		all = append(all, FleetNode{Node: n})
		return err
	}
	if err := r.Each(fleetNodesQuery, nil, func(scan db.Scan) error {
		var policySeq int64
		if err := add(func(columns ...any) error { return scan(append(columns, &policySeq)...) }); err != nil {
			return err
		}
		all[len(all)-1].PolicySeq = policySeq
		return nil
	}); err != nil {
		return nil, err
	}
	r.setMachines(all)
	if b != nil {
		for i := range b.Nodes {
			if _, exists := at[b.Nodes[i].ID]; exists || !r.includes(b.Nodes[i].ID) {
				continue
			}
			if err := r.Each(store.NodeByIDQuery, []any{b.Nodes[i].ID}, add); err != nil {
				return nil, err
			}
		}
	}
	if err := f.loadRegistrations(r, all); err != nil {
		return nil, err
	}
	for _, read := range []func(*nodeScope, []FleetNode, map[string]int) error{loadLinks, f.loadDeclarations, f.loadReports} {
		if err := read(r, all, at); err != nil {
			return nil, err
		}
	}
	if err := loadReboots(r, all, at, b); err != nil {
		return nil, err
	}
	return all, f.loadDisks(r, all, at, b)
}

// loadRegistrations fills in each node's registration state, addresses and capacity.
func (f *FleetReader) loadRegistrations(r *nodeScope, all []FleetNode) error {
	indexByUUID := make(map[string]int, len(all)) // index of each machine's live node
	for i := range all {
		if all[i].State != api.NodeDecommissioned {
			indexByUUID[all[i].ServerUUID] = i
		}
	}
	if err := r.Each(fleetAddressesQuery, nil, func(scan db.Scan) error {
		var mac, uuid, address string
		err := scan(&mac, &uuid, &address)
		i, exists := indexByUUID[uuid]
		if !exists {
			return err
		}
		if f.nodes.byMAC[mac] = all[i].ID; all[i].ReservedAddress == "" {
			all[i].ReservedAddress = address
		} else if address != "" {
			all[i].OtherReserved = append(all[i].OtherReserved, address)
		}
		return err
	}); err != nil {
		return err
	}
	images, err := store.FindInitrdOnlyImages(r, fleetImagesQuery)
	if err != nil {
		return err
	}
	for uuid, i := range indexByUUID {
		all[i].InitrdOnlyImage = images[uuid]
	}
	var outdated []int
	if err := r.Each(fleetRegistrationsQuery, nil, func(scan db.Scan) error {
		var uuid, source string
		var state api.RegistrationState
		var rev int64
		var refreshed *time.Time
		var layout *string
		if err := scan(&uuid, &state, &rev, &source, &refreshed, &layout); err != nil {
			return err
		}
		i, exists := indexByUUID[uuid]
		if !exists {
			return nil
		}
		n := &all[i]
		n.Registration, n.SourceAddress = state, source
		n.HasInventory = refreshed != nil && !refreshed.Before(n.CreatedAt)
		k := f.cacheFor(n.ID)
		if k.registrationRev == rev {
			return nil
		}
		m, err := capacityFromLayout(layout)
		if err != nil {
			return fmt.Errorf("registration %s: %w", uuid, err)
		}
		k.registrationRev, k.reported.Capacity = rev, m
		outdated = append(outdated, i)
		return nil
	}); err != nil {
		return err
	}
	for _, i := range outdated {
		document := ""
		if found, err := r.Get(store.SysinfoQuery, []any{all[i].ServerUUID}, &document); err != nil {
			return err
		} else if !found {
			continue
		}
		m := f.cacheFor(all[i].ID).reported.Capacity
		facts, err := inventory.Parse([]byte(document))
		if err != nil {
			continue // the parse error was reported on receipt
		}
		f.cacheFor(all[i].ID).reported.Illumos = facts.Illumos
		m.CPUs, m.MemoryMiB, m.PoolMiB = facts.CPUs, facts.MemoryMiB, cmp.Or(m.PoolMiB, facts.RootMiB)
	}
	return nil
}

func (f *FleetReader) cacheFor(node string) *nodeCache {
	k := f.cache[node]
	if k == nil {
		k = new(nodeCache)
		f.cache[node] = k
	}
	return k
}

// loadLinks fills in the stored connection status of the nodes in r's scope.
func loadLinks(r *nodeScope, all []FleetNode, at map[string]int) (err error) {
	var linked map[string]*api.NodeLink
	if r.whole {
		linked, err = store.FindLinks(r)
	} else {
		linked, err = store.FindLinksOf(r.ReadTx, r.keys)
	}
	for id, i := range at {
		if r.includes(id) {
			all[i].Link = linked[id]
		}
	}
	return err
}

// loadExceptions fills in what few nodes have, and every read can list: holds, workload claims,
// critical conditions, delivery failures and the right to the master key.
func loadExceptions(r *db.ReadTx, all []FleetNode, at map[string]int) error {
	if err := store.EachFirstBootWait(r, func(id, reason string) {
		if i, exists := at[id]; exists {
			all[i].FirstBootWait = reason
		}
	}); err != nil {
		return err
	}
	holders, err := store.FindKeyHolders(r)
	if err != nil {
		return err
	}
	for _, h := range holders {
		if i, exists := at[h.NodeID]; exists {
			all[i].KeyHolder = h.State == api.HolderAllowed
		}
	}
	if err := r.Each(fleetHoldsQuery, nil, func(scan db.Scan) error {
		var id string
		var generation int64
		err := scan(&id, &generation)
		if i, exists := at[id]; exists {
			all[i].Held, all[i].Unchecked = generation >= 0, generation < 0
		}
		return err
	}); err != nil {
		return err
	}
	if err := r.Each(fleetFaultsQuery, nil, func(scan db.Scan) error {
		var id string
		var since time.Time
		err := scan(&id, &since)
		i, exists := at[id]
		if exists && (all[i].FaultySince.IsZero() || since.Before(all[i].FaultySince)) {
			all[i].FaultySince = since
		}
		return err
	}); err != nil {
		return err
	}
	claims, err := store.FindClaims(r, liveClaimsQuery)
	if err != nil {
		return err
	}
	for _, c := range claims {
		if i, exists := at[c.NodeID]; exists {
			all[i].Claims = append(all[i].Claims, c)
		}
	}
	failing, err := findDeliveryFailures(r)
	for i := range failing {
		if k, exists := at[failing[i].NodeID]; exists {
			all[k].DeliveryFailure = &failing[i]
		}
	}
	return err
}

// loadDisks fills in the disks that are in service or still named by the blueprint.
func (f *FleetReader) loadDisks(r *nodeScope, all []FleetNode, at map[string]int, b *api.Blueprint) error {
	failing, err := store.FindFailingDisks(r)
	if err != nil {
		return err
	}
	var toLoad []string
	seen := map[string]bool{}
	add := func(d api.NodeDisk) {
		if i, exists := at[d.NodeID]; exists {
			if len(failing) > 0 { // the planner needs no other verdict
				d.Health = failing[store.DiskKey{NodeID: d.NodeID, Identity: d.Disk.Identity()}].DiskHealth
			}
			all[i].Disks = append(all[i].Disks, d)
		}
	}
	if err := r.Each(fleetDisksQuery, nil, func(scan db.Scan) error {
		var d api.NodeDisk
		var labels string
		if err := scan(&d.ID, &d.NodeID, &d.Policy, &d.State, &labels, &d.Member, &d.MissingSince, &d.ReplacedBy, &d.Encrypted); err != nil {
			return err
		}
		seen[d.ID] = true
		old, read := f.disks[d.ID]
		if !read {
			toLoad = append(toLoad, d.ID)
			return nil
		}
		if d.Disk, d.CreatedAt = old.Disk, old.CreatedAt; labels != "{}" {
			if err := json.Unmarshal([]byte(labels), &d.Labels); err != nil {
				return fmt.Errorf("disk %s: %w", d.ID, err)
			}
		}
		add(d)
		return nil
	}); err != nil {
		return err
	}
	for id, d := range f.disks {
		if r.includes(d.NodeID) && !seen[id] {
			delete(f.disks, id)
		}
	}
	if b != nil {
		for i := range b.Nodes {
			for _, d := range b.Nodes[i].Disks {
				if r.includes(b.Nodes[i].ID) && !seen[d.ID] {
					toLoad = append(toLoad, d.ID)
				}
			}
		}
	}
	for _, id := range toLoad {
		d, err := store.FindDiskByID(r, id)
		if err != nil {
			return err
		}
		f.disks[id] = d
		add(d)
	}
	if len(toLoad) > 0 {
		for i := range all {
			slices.SortFunc(all[i].Disks, func(a, b api.NodeDisk) int { return strings.Compare(a.ID, b.ID) })
		}
	}
	return nil
}
