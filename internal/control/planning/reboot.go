package planning

import (
	"cmp"
	"context"
	"encoding/json"
	"iter"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/work"
)

var (
	fleetRebootsQuery = defineNodeQuery("fleet/reboots", "n.node_id", `
SELECT n.node_id, n.reboots, n.restarted_at FROM nodes n WHERE n.state <> 'decommissioned' AND %s`)
	fleetAssignedImagesQuery = defineNodeQuery("fleet/assigned-images", "b.server_uuid", `
SELECT r.node_id, b.pi_name, b.pi_digest, b.seq, b.network
FROM boot_records b JOIN registrations r ON r.server_uuid = b.server_uuid
WHERE b.server_uuid <> '' AND b.state = 'enrolled' AND `+store.BootsFromNetwork+` AND %s ORDER BY b.mac`)
	fleetImagesQuery = defineNodeQuery("fleet/images", "b.server_uuid", store.SelectSetupImages+` AND %s ORDER BY b.mac`)

	linkedNodesQuery = db.DefineLookup("reboots/nodes", `
SELECT `+store.NodeColumns+` FROM nodes WHERE node_id IN %s AND `+store.EverLinkedCondition)
	netbootedNodesQuery = db.DefineLookup("reboots/netbooted", `
SELECT n.node_id, COALESCE(r.disk_layout, 'null'), COALESCE(m.document, ''), COALESCE(s.memory_mib, 0)
FROM nodes n JOIN registrations r ON r.server_uuid = n.server_uuid
LEFT JOIN node_mirrors m ON m.node_id = n.node_id AND m.kind = 'profile'
LEFT JOIN sysinfos s ON s.server_uuid = n.server_uuid
WHERE n.node_id IN %s AND EXISTS (`+store.SelectSetupImages+` AND b.server_uuid = n.server_uuid)`)
)

// RebootState is what a reboot rollout needs to know about a node. It is read only while the target has such
// a rollout.
type RebootState struct {
	Assigned    api.ImageRef // the image in the node's boot records; zero if the node boots an installed system
	RecordSeq   int64        // change feed position of the last change to its boot records
	Networks    []string     // the networks of its boot records
	Completed   int64        // how many reboots after a drain the node has completed
	RestartedAt time.Time    // see planner.Boot
	Order       planner.Order
	Services    planner.Services
}

// hasReboots reports whether the blueprint has a reboot rollout that has not completed. b may be nil.
func hasReboots(b *api.Blueprint) bool {
	return b != nil && slices.ContainsFunc(b.Rollouts, func(r api.Rollout) bool {
		return r.Kind == api.RolloutReboot && r.State != api.RolloutCompleted
	})
}

// loadReboots fills in each node's RebootState, if the target b has a reboot rollout.
func loadReboots(r *nodeScope, all []FleetNode, indexByID map[string]int, b *api.Blueprint) error {
	if !hasReboots(b) {
		return nil
	}
	if err := r.Each(fleetRebootsQuery, nil, func(scan db.Scan) error {
		var id string
		var completed int64
		var restarted time.Time
		err := scan(&id, &completed, &restarted)
		if i, exists := indexByID[id]; exists {
			all[i].Reboot = RebootState{Completed: completed, RestartedAt: restarted}
		}
		return err
	}); err != nil {
		return err
	}
	if err := loadOrders(r, all, indexByID); err != nil {
		return err
	}
	if err := loadServices(r, all, indexByID); err != nil {
		return err
	}
	return r.Each(fleetAssignedImagesQuery, nil, func(scan db.Scan) error {
		var id, network string
		var image api.ImageRef
		var seq int64
		err := scan(&id, &image.Name, &image.Digest, &seq, &network)
		if i, exists := indexByID[id]; exists {
			state := &all[i].Reboot
			state.Networks = append(state.Networks, network)
			state.RecordSeq = max(state.RecordSeq, seq)
			if state.Assigned.Digest == "" {
				state.Assigned = image
			}
		}
		return err
	})
}

// StartReboots starts a reboot rollout. It returns a conflict if one of the nodes is still part of another
// reboot rollout. The exception is a request that names an image: it replaces the other rollout, provided
// that the other rollout is not progressing or is a rollback.
func (s *Service) StartReboots(ctx context.Context, now time.Time, by api.Caller, req api.RebootRequest) (api.Rollout, error) {
	return s.startNodeRollout(ctx, now, by, req, nil)
}

// startNodeRollout starts a reboot rollout, which patches its nodes unless patch is nil.
func (s *Service) startNodeRollout(
	ctx context.Context, now time.Time, by api.Caller, req api.RebootRequest, patch *api.Patch,
) (r api.Rollout, err error) {
	if len(req.NodeIDs) == 0 {
		return r, api.Invalid("node_ids", "name at least one node")
	}
	if req.DeadlineSeconds < 0 || req.DeadlineSeconds > int(api.MaxRebootDeadline/time.Second) {
		return r, api.Invalid("deadline_seconds", "must be between 1 second and %v", api.MaxRebootDeadline)
	}
	if err := module.ValidateOrder(req.Order); err != nil {
		return r, api.Invalid("order", "%v", err)
	}
	for _, leftovers := range req.Remove {
		if err := leftovers.Validate(); err != nil {
			return r, err
		}
	}
	if req.Image != "" {
		if err := by.Require(api.ActBootContent, "change the image that nodes boot"); err != nil {
			return r, err
		}
	}
	if err := s.checkGiveUp(ctx, req); err != nil {
		return r, err
	}
	err = s.ChangeRollouts(ctx, now, by, nil, func(t *store.Tx, b *api.Blueprint) (err error) {
		if err := checkExclusions(t, req.Order); err != nil {
			return err
		}
		if r, err = s.addNodeRollout(t, b, req, patch); err != nil {
			return err
		}
		return checkTakeOrders(t, r) // a recurring patch does not come here, and skips such nodes instead
	})
	return r, err
}

// addNodeRollout adds a reboot rollout for a validated request to b. The rollout also patches its nodes
// unless patch is nil.
func (s *Service) addNodeRollout(t *store.Tx, b *api.Blueprint, req api.RebootRequest, patch *api.Patch) (r api.Rollout, err error) {
	id, err := s.NewUUID(t.Now.UnixMilli())
	if err != nil {
		return r, err
	}
	r = api.Rollout{
		ID:              id,
		Kind:            api.RolloutReboot,
		State:           api.RolloutProgressing,
		StartedAt:       t.Now,
		ProgressAt:      t.Now,
		DeadlineSeconds: req.DeadlineSeconds,
		KeepsImages:     !t.Caller.May(api.ActBootContent),
		Limited:         t.Caller.Selector != "",
		Patch:           patch,
		Groups:          req.Order,
	}
	var image api.Image
	if req.Image != "" {
		if image, err = findBootableImage(t, req.Image); err != nil {
			return r, err
		}
		r.Image = api.ImageRef{Name: image.Name, Digest: image.Digest}
	}
	nodes, err := findRebootable(t, req.NodeIDs)
	if err != nil {
		return r, err
	}
	if err := checkAllRebootable(t, req.NodeIDs, nodes, rebootVerb(patch)); err != nil {
		return r, err
	}
	netbooted, err := findNetbooted(t, nodes, image)
	if err != nil {
		return r, err
	}
	groups, err := requireGroups(t, req.Order, req.NodeIDs)
	if err != nil {
		return r, err
	}

	// Nodes that are already drained go last in their group. The first nodes of a rollout should reveal problems, and a
	// node that runs nothing cannot show whether workloads come back.
	var drained []api.RolloutNode
	listed := map[string]bool{}
	for _, nodeID := range req.NodeIDs {
		if listed[nodeID] {
			continue
		}
		listed[nodeID] = true
		n := nodes[nodeID]
		entry := api.RolloutNode{ID: n.ID, Title: n.Title(), Step: api.RebootPending, Group: groups[nodeID]}
		entry.GivenUp = slices.Compact(slices.Sorted(slices.Values(req.GiveUp[n.ID])))
		if patch != nil {
			entry.Remove.Kernels = req.Remove[n.ID].Kernels
		}
		if netbooted[nodeID] {
			entry.Image, entry.Remove.Roots = r.Image, req.Remove[n.ID].Roots
		} else if image.Digest != "" && patch == nil {
			return r, api.Problemf(api.CodeConflict, "cannot change the image of node %s: it boots an installed system, not an image; "+
				"leave it out, for example by adding the term image to the selector", n.Title())
		}
		if n.Policy == api.PolicyQuiesce {
			drained = append(drained, entry)
		} else {
			r.Nodes = append(r.Nodes, entry)
		}
	}
	r.Nodes = append(r.Nodes, drained...)
	slices.SortStableFunc(r.Nodes, func(a, b api.RolloutNode) int { return cmp.Compare(a.Group, b.Group) })
	r.Total = len(listed)

	kept, err := makeRoomForReboot(b.Rollouts, &r)
	if err != nil {
		return r, err
	}
	b.Rollouts = append(kept, r)
	b.Reason = "the " + r.Title() + " was started by " + t.Caller.String()
	return r, nil
}

// rebootVerb returns what a rollout with the given patch, which may be nil, does to a node, for messages.
func rebootVerb(patch *api.Patch) string {
	if patch != nil {
		return "patch"
	}
	return "reboot"
}

// findBootableImage returns the named image. It fails unless a node can boot the image from the network and
// run its agent on it.
func findBootableImage(from db.Querier, name string) (api.Image, error) {
	image, found, err := store.FindImageByReference(from, name)
	switch {
	case err != nil:
		return image, err
	case !found:
		return image, api.Invalid("image", "there is no image %.80s; list images with muster image ls", name)
	case image.Kind == api.CloudImage:
		return image, store.NotNetbootable("image", image.Name)
	case !image.RunsAgent():
		return image, api.Invalid("image", "%s has no Linux root file system, so its nodes could not apply declarations; "+
			"build an image without --initrd-only", image.Name)
	}
	return image, nil
}

// findRebootable returns those of the given nodes whose agent has ever connected and that can be drained,
// by ID. It reads them in batches, because all other writers wait for this transaction.
func findRebootable(from batchQuerier, ids []string) (map[string]api.Node, error) {
	nodes := map[string]api.Node{}
	err := from.EachBatch(linkedNodesQuery, lookupKeys(slices.Values(ids)), func(scan db.Scan) error {
		n, err := store.ScanNode(scan)
		allowsDrain := n.Policy == api.PolicyQuiesce || lifecycle.Accepts(lifecycle.Quiesce, n.Policy)
		if allowsDrain && n.State != api.NodeDecommissioned {
			nodes[n.ID] = n
		}
		return err
	})
	return nodes, err
}

// explainNotRebootable returns an error that says why findRebootable has left a node out.
func explainNotRebootable(t *store.Tx, nodeID string) error {
	m, err := t.LoadMachineByNode(nodeID)
	if err != nil {
		return err
	}
	if err := CheckCommandable(t, m); err != nil {
		return err
	}
	if _, _, refusal := m.TransitionNode(lifecycle.Quiesce, lifecycle.Facts{}); refusal != nil {
		return refusal
	}
	return api.Problemf(api.CodeConflict, "cannot drain node %s", m.Node.Title())
}

// findNetbooted returns the IDs of those nodes that boot from the network. It returns a problem if one of
// them cannot use image, because of its architecture, its memory or its storage pool. If image is zero, no
// image will be assigned, so it returns nil without reading anything.
func findNetbooted(t *store.Tx, nodes map[string]api.Node, image api.Image) (map[string]bool, error) {
	if image.Digest == "" {
		return nil, nil
	}
	netbooted := map[string]bool{}
	var refusal error
	err := t.EachBatch(netbootedNodesQuery, lookupKeys(maps.Keys(nodes)), func(scan db.Scan) error {
		var id, layout, profile string
		var memoryMiB int64
		if err := scan(&id, &layout, &profile, &memoryMiB); err != nil {
			return err
		}
		netbooted[id] = true
		// The machine is filled in only as far as CheckPoolImportable needs it.
		n := nodes[id]
		m := store.Machine{Registration: new(store.Registration)}
		m.UUID, m.Registration.Serial = n.ServerUUID, n.Serial
		err := json.Unmarshal([]byte(layout), &m.Registration.DiskLayout)
		refusal = cmp.Or(refusal, checkHardware(n, profile, memoryMiB, image), m.CheckPoolImportable("image", image))
		return err
	})
	return netbooted, cmp.Or(err, refusal)
}

// checkHardware returns a problem if a node lacks the memory for image, or if image was not built for the
// architecture in the node's stored profile, which is JSON. A node whose architecture is unknown passes.
func checkHardware(n api.Node, profile string, memoryMiB int64, image api.Image) error {
	var reported struct{ Profile inventory.Profile }
	if json.Unmarshal([]byte(profile), &reported) != nil {
		return nil
	}
	reason := installcheck.NetbootBlocker(image, installcheck.Hardware{Arch: reported.Profile.Arch, MemoryMiB: memoryMiB})
	if reason == "" {
		return nil
	}
	return api.Invalid("image", "node %s could not boot %s: %s; choose another image", n.Title(), image.Name, reason)
}

// lookupKeys returns the sorted IDs as the arguments of a batch query.
func lookupKeys(ids iter.Seq[string]) []any {
	return asKeys(slices.Sorted(ids))
}

// makeRoomForReboot returns those of the existing rollouts that stay in the blueprint when the reboot
// rollout r starts. It returns a conflict if an active rollout has not finished with one of r's nodes,
// unless r can supersede that rollout.
func makeRoomForReboot(all []api.Rollout, r *api.Rollout) (kept []api.Rollout, err error) {
	indexByID := map[string]int{}
	for i, n := range r.Nodes {
		indexByID[n.ID] = i
	}
	onlyChangesImage := r.Image.Digest != "" && r.Patch == nil
	for _, old := range all {
		// shared is the index in old.Nodes of the first unfinished node that is also in r, or -1.
		// In the switch, "continue" drops the rollout old, and reaching the end keeps it.
		shared := slices.IndexFunc(old.Nodes, func(n api.RolloutNode) bool {
			_, isShared := indexByID[n.ID]
			return isShared && !n.Step.Finished()
		})
		isRollback := old.RollbackOf != ""
		switch {
		case old.Kind != api.RolloutReboot: // module rollouts always stay
		case old.State == api.RolloutRolledBack:
			// An undone upgrade stays only until the rollout that restores the images has started.
			if !old.ChangedImages() || slices.ContainsFunc(all, func(o api.Rollout) bool { return o.RollbackOf == old.ID }) {
				continue
			}
		case old.State.Ended():
			// A rollout that changed images is kept, so that it can be undone, until the next such
			// rollout starts.
			canBeUndone := old.ChangedImages() && r.Image.Digest == ""
			if r.Patch != nil {
				old.Nodes = withoutDifferences(old.Nodes, indexByID)
			}
			if !canBeUndone && !explainsUnpatchedNodes(old, r) {
				continue
			}
		case shared < 0: // the rollouts run side by side
		case onlyChangesImage && (old.State != api.RolloutProgressing || isRollback):
			// r replaces the rollout old. A node that failed there may still be running that rollout's
			// bad image, which r must not fall back to. So r inherits the node's earlier image (Previous).
			for _, n := range old.Nodes {
				if i, ok := indexByID[n.ID]; ok && !n.Step.Finished() {
					r.Nodes[i].Previous = n.Previous
					r.Nodes[i].Repair = n.Repair || isRollback
				}
			}
			continue
		default:
			p := api.Problemf(api.CodeConflict, "cannot %s node %s: it is part of the %s, which is %s; see muster rollout status %s",
				rebootVerb(r.Patch), old.Nodes[shared].Title, old.Title(), old.State, old.ID)
			if r.Patch == nil && r.Image.Digest == "" && old.Nodes[shared].Step.AwaitsTurn() {
				p.Detail += "; to reboot it before its turn, drain it and use --now"
			}
			p.Detail += work.Exit{Purpose: "to abandon that rollout", Command: "rollout undo " + old.ID}.Suffix()
			p.State = string(old.State)
			return nil, p
		}
		kept = append(kept, old)
	}
	return kept, nil
}

// PendingReboot describes a node's coming turn in an active rollout, for the list of its commands.
// It returns nil if the node is not waiting for its turn in any rollout.
func (s *Service) PendingReboot(ctx context.Context, nodeID string) (*api.NodeCommand, error) {
	_, b, err := s.LoadTarget(ctx)
	if err != nil {
		return nil, err
	}
	if b == nil {
		return nil, nil
	}
	for _, r := range b.Rollouts {
		i := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return n.ID == nodeID && n.Step.AwaitsTurn() })
		if i < 0 || r.State.Ended() {
			continue
		}
		cause, err := db.Load(ctx, s.Read, "reading who started a rollout", func(from *db.ReadTx) (api.Cause, error) {
			return findRolloutCause(from, r.ID)
		})
		return &api.NodeCommand{
			Kind:        api.CommandRebootDrained,
			RequestedAt: r.StartedAt,
			RequestedBy: cmp.Or(cause.By, "a rollout"),
			Turn:        &api.RebootTurn{Rollout: r.ID, Image: r.Nodes[i].Image.Name, Patch: r.Patches(r.Nodes[i])},
		}, err
	}
	return nil, nil
}

// assignsImage reports whether rollout r wants node n's boot records to have n.Image.
func assignsImage(r api.Rollout, n api.RolloutNode) bool {
	switch {
	case n.Image.Digest == "" || r.State == api.RolloutRolledBack:
		return false
	case n.Step.InFlight():
		return !r.State.Ended()
	}
	return n.Step == api.RebootDone || n.Step == api.RebootUnchanged
}

// whyImageIsRestored returns the reason why rollout r no longer assigns its image to node n.
func whyImageIsRestored(r api.Rollout, n api.RolloutNode) string {
	switch {
	case r.State == api.RolloutRolledBack:
		return "the upgrade was undone"
	case n.Step == api.RebootFailed:
		return "the upgrade failed"
	}
	return "the upgrade was canceled"
}

// applyRebootSteps changes the nodes' boot images and orders to match a reboot rollout in the new target.
// old is the same rollout in the previous target, and has no nodes if r is new.
func applyRebootSteps(t *store.Tx, old, r api.Rollout) error {
	if len(r.Nodes) == 0 {
		return nil
	}
	cause, err := findRolloutCause(t, r.ID)
	if err != nil {
		return err
	}
	defer t.ActFor(cause)()
	for i, n := range r.Nodes {
		var was api.RolloutNode
		if i < len(old.Nodes) {
			was = old.Nodes[i]
		}
		if err := applyRebootStep(t, old, r, was, n); err != nil {
			return err
		}
	}
	return nil
}

// applyRebootStep changes one node's boot image and order to match its progress in a rollout.
// r is the rollout in the new target blueprint, and n is the node's entry in r. oldRollout and oldNode
// are their counterparts in the previous target.
func applyRebootStep(t *store.Tx, oldRollout, r api.Rollout, oldNode, n api.RolloutNode) error {
	wasAssigned, isAssigned := assignsImage(oldRollout, oldNode), assignsImage(r, n)
	order := wantedOrder(r, n)
	keepsOrder := order == wantedOrder(oldRollout, oldNode)
	if wasAssigned == isAssigned && keepsOrder {
		return nil
	}
	m, err := loadActiveMachine(t, n.ID)
	if err != nil {
		return err
	}
	if m == nil {
		return nil // the node has left the fleet
	}

	switch {
	case isAssigned && !wasAssigned:
		err = assignExistingImage(t, m, n.Image, api.ImageRef{})
	case wasAssigned && !isAssigned:
		restoreCause := t.ActFor(api.Cause{Reason: whyImageIsRestored(r, n), Rollout: r.ID})
		err = assignExistingImage(t, m, n.Previous, n.Image)
		restoreCause()
	}
	if err != nil {
		return err
	}

	if keepsOrder {
		return nil
	}
	n.Order = order
	return replaceOrder(t, m, r.Order(n), r.State.Ended() && n.Step.InFlight())
}

// loadActiveMachine returns a node's machine, or nil if the node has left the fleet since the plan was made.
// A missing node is not an error, because an error would reject the whole new blueprint, and could stop
// planning for all nodes. The next plan skips the node.
func loadActiveMachine(t *store.Tx, nodeID string) (*store.Machine, error) {
	ignoreIfLeft := func(err error) error {
		if api.IsCode(err, api.CodeConflict) || api.IsCode(err, api.CodeNotFound) {
			return nil
		}
		return err
	}
	m, err := t.LoadMachineByNode(nodeID)
	if err != nil {
		return nil, ignoreIfLeft(err)
	}
	if err := m.CheckNodeActive(); err != nil {
		return nil, ignoreIfLeft(err)
	}
	return m, nil
}

// assignImage assigns an image to the machine's enrolled boot records. If oldImage is not
// zero, it changes only the records that have oldImage.
func assignImage(t *store.Tx, m *store.Machine, image, oldImage api.ImageRef) error {
	for i, r := range m.BootRecords {
		if r.ServerUUID != m.UUID || r.State != api.Enrolled {
			continue
		}
		assigned := store.ImageRefOrZero(r.AssignedImage)
		hasOtherImage := oldImage.Digest != "" && assigned.Digest != oldImage.Digest
		if assigned == image || hasOtherImage {
			continue
		}
		c := &netboot.BootRecordChange{Tx: t, Machine: m, Index: i, Record: r}
		if _, err := c.Transition(lifecycle.Pin, lifecycle.Facts{}); err != nil {
			return err
		}
		r.AssignedImage, c.Changed = &image, true
		if err := c.Save(lifecycle.SetRecord, db.Detail{"assigned_pi": image}); err != nil {
			return err
		}
	}
	return nil
}

// assignExistingImage is like assignImage, but does nothing if image is zero or
// was deleted.
func assignExistingImage(t *store.Tx, m *store.Machine, image, replaces api.ImageRef) error {
	exists, err := store.ImageExists(t, image.Digest)
	if err != nil {
		return err
	}
	if !exists {
		return nil
	}
	return assignImage(t, m, image, replaces)
}
