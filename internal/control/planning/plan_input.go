package planning

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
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
SELECT server_uuid, state, rev, source, refreshed_at, disk_layout,
 COALESCE(y.cpus, 0), COALESCE(y.memory_mib, 0), COALESCE(y.root_mib, 0), COALESCE(y.illumos, FALSE)
FROM registrations LEFT JOIN sysinfos y USING (server_uuid) WHERE node_id <> '' AND %s`)
	fleetAddressesQuery = defineNodeQuery("fleet/addresses", "b.server_uuid", `
SELECT b.mac, b.server_uuid, b.address, b.network, b.state = 'enrolled' AND EXISTS (
 SELECT 1 FROM registrations r WHERE r.server_uuid = b.server_uuid AND `+store.BootsFromNetwork+`)
FROM boot_records b WHERE b.server_uuid <> '' AND %s ORDER BY b.server_uuid, b.mac`)
	fleetDisksQuery = defineNodeQuery("fleet/disks", "node_id", `
SELECT disk_id, node_id, policy, state, labels, member, missing_since, replaced_by, encrypted AND NOT member FROM disks
WHERE state <> 'decommissioned' AND %s ORDER BY node_id, disk_id`)
	fleetReportsQuery = defineNodeQuery("fleet/reports", "node_id", `
SELECT node_id, digest FROM node_reports WHERE slot = 'newest' AND %s`)
	fleetMirrorsQuery     = defineNodeQuery("fleet/mirrors", "node_id", `SELECT node_id, kind, digest FROM node_mirrors WHERE %s`)
	fleetGenerationsQuery = defineNodeQuery("fleet/generations", "node_id", `
SELECT node_id, max(generation) FROM declarations WHERE %s GROUP BY node_id`)
	fleetHoldsQuery = db.Define("fleet/holds", `SELECT node_id, generation FROM node_holds WHERE `+store.IsUnsettledHold)
	// fleetFaultsQuery lists the open critical conditions of nodes. The planner avoids faulty nodes, but
	// only up to a limit. Machines that wait for their first boot get no work anyway, and are left out so
	// that they do not count toward that limit.
	fleetFaultsQuery = db.Define("fleet/faults", `
SELECT n.node_id, c.since FROM conditions c JOIN nodes n ON n.server_uuid = c.server_uuid
WHERE n.state <> 'decommissioned' AND `+store.IsOpenCritical+`
 AND n.server_uuid NOT IN (`+store.SelectFirstBootWaits+`)`)
	desiredVersionsQuery = db.Define("fleet/desired-versions", `
SELECT name, CAST(version AS text) || COALESCE(kept_rule, '') FROM modules WHERE desired`)
	anyLeavingDiskQuery = db.Define("fleet/leaving-disk", `
SELECT 1 FROM disks WHERE state <> 'decommissioned' AND policy <> 'in_service' LIMIT 1`)
	anyOwnChangeQuery    = db.Define("fleet/own-change", `SELECT 1 FROM own_declarations WHERE rollout IS NOT NULL LIMIT 1`)
	firstAuditEntryQuery = db.Define("audit/first", `SELECT hash FROM (`+db.SelectWithExcerpts(`seq = 1`)+`) given`)
	liveClaimsQuery      = db.Define("claims/live", store.SelectClaims+` WHERE c.state <> 'released' ORDER BY c.node_id, c.disk_id, c.holder`)
)

// FleetState is a consistent snapshot of the planner's inputs. The data it points to is
// shared with later snapshots and must not be modified, except that the code which owns the
// FleetReader may update the nodes' connection status.
type FleetState struct {
	Planned         bool // false if there is nothing to plan
	Target          api.BlueprintTarget
	Blueprint       *api.Blueprint   // nil if there is no target yet
	Modules         []module.Module  // the desired module versions
	Secrets         map[string]int64 // the newest version of each secret
	Budget          api.Budget
	QuorumPolicy    api.QuorumPolicy
	Quorums         []*quorums.Quorum              // the trust quorums that are not closed; their nodes' Link is not filled in
	AddressSources  map[string]api.AddressSource   // by the name of the network
	Booters         []api.BooterStatus             // read only while there is a reboot rollout
	Obstacles       map[string]work.Obstacle       // other work that blocks a reboot, by node ID; read only in a reboot rollout
	Seed            uint64                         // seeds the planner's random choices; constant for the fleet's lifetime
	NextBlueprintID string                         // ID for a blueprint planned from this state
	Nodes           []FleetNode                    // nodes in the fleet or in the blueprint, sorted by ID
	Lost            map[string]blueprint.LostState // by node ID, what may still run although a restored database lacks it
	Incarnation     int64                          // increases each time that recovery mode ends
	Version         int64                          // increases with each change, except of last-seen times and similar bookkeeping
	ReadAt          time.Time                      // just after the snapshot was opened
}

// FleetNode is a node together with its agent's latest reports.
type FleetNode struct {
	api.Node
	PolicySeq          int64 // sequence number of the audit entry that set the node's policy
	Registration       api.RegistrationState
	ReservedAddress    string   // address reserved in its boot record
	BootNetwork        string   // the network of ReservedAddress
	IsNetbooted        bool     // it boots an image from that network, and not an installed system
	OtherReserved      []string // addresses reserved for its other NICs
	SourceAddress      string   // address that it registered from
	FirstBootWait      string   // what the node waits for until its cloud image has first booted; otherwise ""
	HasInventory       bool     // the machine has reported inventory since this node was created
	Disks              []api.NodeDisk
	OwnDisks           []blueprint.OwnDisk // the disks that are mounted by resources declared directly on the node
	Claims             []api.Claim         // records that a scheduler other than muster uses the node or its disks
	DeclaredGeneration int64               // generation of the latest published declaration
	PlannedGeneration  int64               // the node's generation in the blueprint behind the latest published declaration
	// Lagging lists the published declarations that lack the target blueprint's latest changes to the
	// node. Such a declaration arises if those changes cannot be delivered, and another change, such as
	// one to the resources declared directly on the node, is published without them. The key is the
	// declaration's generation, and the value is the older blueprint generation that it contains.
	Lagging         map[int64]int64
	Own             resource.Declaration // the resources in effect that are declared directly on the node, not by a module
	OwnReverted     bool                 // its agent has reverted a newer version of Own
	OwnChange       *planner.OwnChange   // without the agent's reports; nil if Own is verified
	DeliveryFailure *api.DeliveryFailure
	KeyHolder       bool      // an admin has allowed it to run the control plane
	Held            bool      // its agent keeps a declaration that the database lost
	Unchecked       bool      // its agent has not reported since the database was restored to an earlier state
	FaultySince     time.Time // when its oldest unacknowledged critical condition began, or zero
	SeenOff         time.Time // when its BMC last reported the machine as off, or zero; see isConnected
	ReportedState

	Reboot          RebootState
	InitrdOnlyImage string // the name of the node's boot image, if that image has no root file system
}

// A FleetReader reads the fleet state incrementally. It reads the small tables again after any change. Of
// the tables with rows for every node, it reads only the rows of the nodes that were written to, and it
// decodes only the agent reports that have changed. It is not safe for concurrent use.
type FleetReader struct {
	versions map[string]string // the result of desiredVersionsQuery when last.Modules was read

	s     *Service
	cache map[string]*nodeCache   // keyed by node ID
	disks map[string]api.NodeDisk // keyed by disk ID
	seed  uint64
	nodes nodeRows

	last    FleetState   // the result of the last read
	mark    db.WriteMark // the latest commit that the last read saw
	fullAt  time.Time    // when every node was last read
	refresh bool         // set by Refresh

	overwrites  bool       // set during readInPlace
	uncommitted db.RowKeys // the rows that readUncommitted last saw before their commit
}

// FullReadInterval is how often a reader reads every node, in case the database was edited by hand.
const FullReadInterval = 10 * time.Minute

// nodeCache caches a node's decoded reports, with the revision and digests that they came
// from.
type nodeCache struct {
	registrationRev                          int64
	report, owned, profile, software, health []byte // the digest of each kind of report, as last decoded
	reported                                 ReportedState
	observed                                 planner.ObserveCache

	declared, planned int64 // FleetNode.DeclaredGeneration and FleetNode.PlannedGeneration

	ownRevision string // the state and digest of the row from which the next field was decrypted
	own         resource.Declaration
}

// NewFleetReader returns a reader with an empty cache.
func (s *Service) NewFleetReader() *FleetReader {
	f := &FleetReader{s: s}
	f.resetCache()
	return f
}

// resetCache discards all that was read, so that the next read starts afresh. Only
// FleetState.Version is kept, so that it never decreases.
func (f *FleetReader) resetCache() {
	f.cache = map[string]*nodeCache{}
	f.disks = map[string]api.NodeDisk{}
	f.last = FleetState{Version: f.last.Version}
	f.nodes = nodeRows{}
}

// Refresh makes the next read increase FleetState.Version. Otherwise the version stays the same if only
// bookkeeping has been written, such as how far each booter has read the change feed.
func (f *FleetReader) Refresh() { f.refresh = true }

// Read returns the current fleet state. If there has never been anything to plan, it
// omits the nodes.
func (f *FleetReader) Read(ctx context.Context, now time.Time) (state FleetState, err error) {
	return f.readCached(ctx, now, false)
}

// readInPlace is like Read, but overwrites the nodes of the previous result, which must no longer be in use.
func (f *FleetReader) readInPlace(ctx context.Context, now time.Time) (state FleetState, err error) {
	f.overwrites = true
	defer func() { f.overwrites = false }()
	return f.Read(ctx, now)
}

// ReadAll is like Read, but always includes the nodes.
func (f *FleetReader) ReadAll(ctx context.Context, now time.Time) (state FleetState, err error) {
	return f.readCached(ctx, now, true)
}

// readCached returns the current fleet state, reading only what has been written since the last call. With
// includeNodes, it reads the nodes even if there is nothing to plan.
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
		readAt := f.s.Now()
		defer func() { state.ReadAt = readAt }()
		if now.Sub(f.fullAt).Abs() >= FullReadInterval {
			writes.Unknown = true // this forces a read of every node
		}
		state = FleetState{NextBlueprintID: nextID, Version: f.last.Version}
		mayHaveChanged := writes.Changed || writes.Unknown
		if mayHaveChanged || f.refresh || !f.last.Planned {
			state.Version++
		} else if writes.Mark == f.mark { // nothing at all has been written
			state = f.last
			state.NextBlueprintID = nextID
			return nil
		}
		if state.Target, state.Blueprint, err = f.s.FindTargetBlueprint(r); err != nil {
			return err
		}
		if err := safego.Call(func() error { return f.loadState(r, &state, includeNodes, writes) }); err != nil {
			f.resetCache() // the cache may be partly updated
			return err
		}
		f.last, f.mark = state, writes.Mark
		f.refresh = false
		if writes.Unknown {
			f.fullAt = now
		}
		return nil
	})
	return state, err
}

// loadState fills in state, which has its blueprint, from the snapshot r. writes are the commits since the last
// read. If there is nothing to plan, it stops before reading the nodes, unless includeNodes is set.
func (f *FleetReader) loadState(r *db.ReadTx, state *FleetState, includeNodes bool, writes db.Writes) (err error) {
	if state.Seed, err = f.readSeed(r); err != nil {
		return err
	}
	if state.Budget, err = f.s.FindBudget(r); err != nil {
		return err
	}
	if state.Modules, err = f.readModules(r, state.Blueprint, writes); err != nil {
		return err
	}
	state.Planned = state.Blueprint != nil || len(state.Modules) > 0
	// Even without modules, the planner is needed to remove a disk, to drain a node, or
	// to verify a node's own resources.
	for _, q := range []*db.Query{anyLeavingDiskQuery, store.AnyDrainingNodeQuery, anyOwnChangeQuery} {
		if state.Planned {
			break
		}
		if state.Planned, err = r.Get(q, nil, new(int)); err != nil {
			return err
		}
	}
	if !state.Planned && !includeNodes {
		f.nodes = nodeRows{} // the cached nodes are not updated by this read, so discard them
		return nil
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
	if err != nil {
		return err
	}
	state.Incarnation = recovery.Incarnation
	booters, err := store.FindBooters(r)
	if err != nil {
		return err
	}
	state.AddressSources = api.AddressSources(booters)
	if hasReboots(state.Blueprint) {
		state.Booters = booters
		if state.Obstacles, err = store.FindTurnObstacles(r, work.Reboot); err != nil {
			return err
		}
	}
	if err := f.updateNodes(r, state.Blueprint, writes); err != nil {
		return err
	}
	state.Nodes = f.nodes.clone(f.overwrites)
	if err := loadSeenOff(r, state.Nodes, f.nodes.indexByID); err != nil {
		return err
	}
	return loadExceptions(r, state.Nodes, f.nodes.indexByID)
}

// readModules returns the desired module versions. A stored version never changes, so their documents are
// read only if other versions or kept rules are desired than at the last read. b is the target blueprint, or nil.
func (f *FleetReader) readModules(r *db.ReadTx, b *api.Blueprint, writes db.Writes) (all []module.Module, err error) {
	versions, err := db.Map[string, string](r, desiredVersionsQuery)
	if err != nil {
		return nil, err
	}
	if !writes.Unknown && len(versions) == len(f.last.Modules) && maps.Equal(versions, f.versions) {
		return f.last.Modules, nil
	}
	f.versions = versions
	desired, err := store.FindModules(r, store.DesiredModulesQuery)
	for _, v := range desired {
		m := *v.Document
		// Prefer the blueprint's copy. Every plan compares the two, which is quick if they share their memory.
		if b != nil {
			isSame := func(other module.Module) bool { return other.Name == m.Name && other.Equal(&m) }
			if i := slices.IndexFunc(b.Modules, isSame); i >= 0 {
				m = b.Modules[i]
			}
		}
		all = append(all, m)
	}
	return all, err
}

// readSeed derives the planner's seed from the first audit entry, which is unique to a
// fleet and never changes.
func (f *FleetReader) readSeed(r *db.ReadTx) (uint64, error) {
	if f.seed != 0 {
		return f.seed, nil
	}
	hash := ""
	found, err := r.Get(firstAuditEntryQuery, nil, &hash)
	if err != nil {
		return 0, err
	}
	if !found {
		return 0, nil // the audit log is still empty
	}
	sum := sha256.Sum256([]byte(hash))
	f.seed = binary.BigEndian.Uint64(sum[:])
	return f.seed, nil
}

// loadNodes reads those of the nodes selected by r that are in the fleet or in the target blueprint b,
// which may be nil. Each node is cached until db.FindWritesAfter reports a write for it, so loadNodes may
// read only tables that FindWritesAfter watches. Data from other tables belongs in loadExceptions.
func (f *FleetReader) loadNodes(r *nodeScope, b *api.Blueprint) ([]FleetNode, error) {
	size := len(r.ids)
	if r.whole {
		size = len(f.nodes.all)
	}
	indexByID := make(map[string]int, size)
	all := slices.Grow([]FleetNode(nil), size)
	add := func(scan db.Scan) error {
		n, err := store.ScanNode(scan)
		indexByID[n.ID] = len(all)
		all = append(all, FleetNode{Node: n})
		return err
	}
	if err := r.Each(fleetNodesQuery, nil, func(scan db.Scan) error {
		// This query selects one more column than store.ScanNode reads.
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

	// Add the decommissioned nodes that the blueprint still names.
	if b != nil {
		for i := range b.Nodes {
			if _, exists := indexByID[b.Nodes[i].ID]; exists || !r.includes(b.Nodes[i].ID) {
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
	if err := loadLinks(r, all, indexByID); err != nil {
		return nil, err
	}
	if err := f.loadDeclarations(r, all, indexByID); err != nil {
		return nil, err
	}
	if err := f.loadReports(r, all, indexByID); err != nil {
		return nil, err
	}
	if err := loadReboots(r, all, indexByID, b); err != nil {
		return nil, err
	}
	return all, f.loadDisks(r, all, indexByID, b)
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
		var mac, uuid, address, bootNetwork string
		var isNetbooted bool
		if err := scan(&mac, &uuid, &address, &bootNetwork, &isNetbooted); err != nil {
			return err
		}
		i, exists := indexByUUID[uuid]
		if !exists {
			return nil
		}
		f.nodes.byMAC[mac] = all[i].ID
		if all[i].ReservedAddress == "" {
			all[i].ReservedAddress, all[i].BootNetwork, all[i].IsNetbooted = address, bootNetwork, isNetbooted
		} else if address != "" {
			all[i].OtherReserved = append(all[i].OtherReserved, address)
		}
		return nil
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

	return r.Each(fleetRegistrationsQuery, nil, func(scan db.Scan) error {
		var uuid, source string
		var state api.RegistrationState
		var rev int64
		var refreshed *time.Time
		var layout *string
		var facts inventory.Facts
		err := scan(&uuid, &state, &rev, &source, &refreshed, &layout,
			&facts.CPUs, &facts.MemoryMiB, &facts.RootMiB, &facts.Illumos)
		if err != nil {
			return err
		}
		i, exists := indexByUUID[uuid]
		if !exists {
			return nil
		}
		n := &all[i]
		n.Registration, n.SourceAddress = state, source
		// An inventory from before the node was created does not count.
		n.HasInventory = refreshed != nil && !refreshed.Before(n.CreatedAt)
		cached := f.cacheFor(n.ID)
		if cached.registrationRev == rev {
			return nil
		}
		capacity, err := capacityFromLayout(layout)
		if err != nil {
			return fmt.Errorf("registration %s: %w", uuid, err)
		}
		capacity.CPUs, capacity.MemoryMiB = facts.CPUs, facts.MemoryMiB
		capacity.PoolMiB = cmp.Or(capacity.PoolMiB, facts.RootMiB)
		cached.registrationRev, cached.reported.Capacity, cached.reported.Illumos = rev, capacity, facts.Illumos
		return nil
	})
}

// cacheFor returns a node's cache entry, creating it if necessary.
func (f *FleetReader) cacheFor(nodeID string) *nodeCache {
	cached := f.cache[nodeID]
	if cached == nil {
		cached = new(nodeCache)
		f.cache[nodeID] = cached
	}
	return cached
}

// loadLinks fills in the stored connection status of the nodes in r's scope.
func loadLinks(r *nodeScope, all []FleetNode, indexByID map[string]int) (err error) {
	var linked map[string]*api.NodeLink
	if r.whole {
		linked, err = store.FindLinks(r)
	} else {
		linked, err = store.FindLinksOf(r.ReadTx, r.keys)
	}
	for id, i := range indexByID {
		if r.includes(id) {
			all[i].Link = linked[id]
		}
	}
	return err
}

// loadExceptions fills in the facts that apply to so few nodes that they are read in full each time,
// without a cache: that a node waits for its first boot, may have the master key, may have a declaration
// that a restored database lost, has a critical condition, is used by another scheduler, or could not be
// sent its declaration.
func loadExceptions(r *db.ReadTx, all []FleetNode, indexByID map[string]int) error {
	if err := store.EachFirstBootWait(r, func(id, reason string) {
		if i, exists := indexByID[id]; exists {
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
		if i, exists := indexByID[h.NodeID]; exists {
			all[i].KeyHolder = h.State == api.HolderAllowed
		}
	}
	if err := r.Each(fleetHoldsQuery, nil, func(scan db.Scan) error {
		var id string
		var generation int64
		err := scan(&id, &generation)
		if i, exists := indexByID[id]; exists {
			// The stored generation is -1 until the agent has reported since the database was restored.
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
		i, exists := indexByID[id]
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
		if i, exists := indexByID[c.NodeID]; exists {
			all[i].Claims = append(all[i].Claims, c)
		}
	}
	failing, err := findDeliveryFailures(r)
	for i := range failing {
		if k, exists := indexByID[failing[i].NodeID]; exists {
			all[k].DeliveryFailure = &failing[i]
		}
	}
	return err
}
