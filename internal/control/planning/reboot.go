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
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/work"
)

var (
	fleetRebootsQuery = defineNodeQuery("fleet/reboots", "n.node_id", `
SELECT n.node_id, n.reboots, n.restarted_at, o.requested_at, o.delivered_at
FROM nodes n LEFT JOIN node_commands o ON o.node_id = n.node_id AND o.kind = 'reboot_drained'
WHERE n.state <> 'decommissioned' AND %s`)
	fleetAssignedImagesQuery = defineNodeQuery("fleet/assigned-images", "b.server_uuid", `
SELECT r.node_id, b.pi_name, b.pi_digest, b.seq, b.network FROM boot_records b JOIN registrations r ON r.server_uuid = b.server_uuid
WHERE b.server_uuid <> '' AND b.state = 'enrolled' AND `+store.BootsFromNetwork+` AND %s ORDER BY b.mac`)
	fleetImagesQuery = defineNodeQuery("fleet/images", "b.server_uuid", store.SelectSetupImages+` AND %s ORDER BY b.mac`)

	linkedNodesQuery = db.DefineLookup("reboots/nodes", `
SELECT `+store.NodeColumns+` FROM nodes WHERE node_id IN %s AND `+store.EverLinkedCondition)
	netbootedNodesQuery = db.DefineLookup("reboots/netbooted", `
SELECT n.node_id, COALESCE(r.disk_layout, 'null'), COALESCE(m.document, '')
FROM nodes n JOIN registrations r ON r.server_uuid = n.server_uuid LEFT JOIN node_mirrors m ON m.node_id = n.node_id AND m.kind = 'profile'
WHERE n.node_id IN %s AND EXISTS (`+store.SelectSetupImages+` AND b.server_uuid = n.server_uuid)`)
)

// RebootState is a node's input to reboot rollouts. It is read only while there is one.
type RebootState struct {
	Assigned          api.ImageRef // zero if the machine boots an installed system
	RecordSeq         int64        // change feed position of the last change to its boot records
	Networks          []string     // of its boot records
	Queued, Delivered bool         // the state of its drained reboot command
	Completed         int64        // number of drained reboots that it has completed
	RestartedAt       time.Time    // see planner.Boot
	Patch             planner.PatchCommand
	Services          planner.Services
}

// hasReboots reports whether planning from b may reboot nodes. b may be nil.
func hasReboots(b *api.Blueprint) bool {
	return b != nil && slices.ContainsFunc(b.Rollouts, func(r api.Rollout) bool { return r.Kind == api.RolloutReboot && r.State != api.RolloutCompleted })
}

// loadReboots fills in each node's RebootState.
func loadReboots(r *nodeScope, all []FleetNode, at map[string]int, b *api.Blueprint) error {
	if !hasReboots(b) {
		return nil
	}
	if err := r.Each(fleetRebootsQuery, nil, func(scan db.Scan) error {
		var id string
		var completed int64
		var restarted time.Time
		var requested, delivered *int64
		err := scan(&id, &completed, &restarted, &requested, &delivered)
		if i, exists := at[id]; exists {
			all[i].Reboot = RebootState{Queued: requested != nil, Delivered: delivered != nil, Completed: completed, RestartedAt: restarted}
		}
		return err
	}); err != nil {
		return err
	}
	if err := loadPatches(r, all, at); err != nil {
		return err
	}
	if err := loadServices(r, all, at); err != nil {
		return err
	}
	return r.Each(fleetAssignedImagesQuery, nil, func(scan db.Scan) error {
		var id, network string
		var image api.ImageRef
		var seq int64
		err := scan(&id, &image.Name, &image.Digest, &seq, &network)
		if i, exists := at[id]; exists {
			state := &all[i].Reboot
			state.Networks = append(state.Networks, network)
			if state.RecordSeq = max(state.RecordSeq, seq); state.Assigned.Digest == "" {
				state.Assigned = image
			}
		}
		return err
	})
}

// maxRebootDeadline bounds api.RebootRequest.DeadlineSeconds.
const maxRebootDeadline = 24 * time.Hour

// StartReboots starts a reboot rollout. It returns a conflict if another rollout has yet
// to finish with one of the nodes, unless req names an image and that rollout is stuck or
// a rollback; then it supersedes that rollout.
func (s *Service) StartReboots(ctx context.Context, now time.Time, by api.Caller, req api.RebootRequest) (api.Rollout, error) {
	return s.startNodeRollout(ctx, now, by, req, nil)
}

// startNodeRollout starts a reboot rollout, which patches its nodes unless patch is nil.
func (s *Service) startNodeRollout(ctx context.Context, now time.Time, by api.Caller, req api.RebootRequest, patch *api.Patch) (r api.Rollout, err error) {
	if len(req.NodeIDs) == 0 {
		return r, api.Invalid("node_ids", "name at least one node")
	}
	if req.DeadlineSeconds < 0 || req.DeadlineSeconds > int(maxRebootDeadline/time.Second) {
		return r, api.Invalid("deadline_seconds", "must be between 1 second and %v", maxRebootDeadline)
	}
	if req.Image != "" {
		if err := by.Require(api.ActBootContent, "change the image that nodes boot"); err != nil {
			return r, err
		}
	}
	err = s.ChangeRollouts(ctx, now, by, nil, func(t *store.Tx, b *api.Blueprint) (err error) {
		r, err = s.addNodeRollout(t, b, req, patch)
		return err
	})
	return r, err
}

// addNodeRollout adds the rollout of a valid request to b.
func (s *Service) addNodeRollout(t *store.Tx, b *api.Blueprint, req api.RebootRequest, patch *api.Patch) (r api.Rollout, err error) {
	id, err := s.NewUUID(t.Now.UnixMilli())
	if err != nil {
		return r, err
	}
	r = api.Rollout{ID: id, Kind: api.RolloutReboot, State: api.RolloutProgressing, StartedAt: t.Now, ProgressAt: t.Now, DeadlineSeconds: req.DeadlineSeconds}
	r.KeepsImages, r.Limited, r.Patch = !t.Caller.May(api.ActBootContent), t.Caller.Selector != "", patch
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
	verb := "reboot"
	if patch != nil {
		verb = "patch"
	}
	if err := checkAllRebootable(t, req.NodeIDs, nodes, verb); err != nil {
		return r, err
	}
	netbooted, err := findNetbooted(t, nodes, image)
	if err != nil {
		return r, err
	}
	var drained []api.RolloutNode // last, because a node that runs nothing is a poor canary
	listed := map[string]bool{}
	for _, nodeID := range req.NodeIDs {
		if listed[nodeID] {
			continue
		}
		listed[nodeID] = true
		n := nodes[nodeID]
		entry := api.RolloutNode{ID: n.ID, Title: n.Title(), Step: api.RebootPending}
		entry.GivenUp = slices.Compact(slices.Sorted(slices.Values(req.GiveUp[n.ID])))
		if netbooted[nodeID] {
			entry.Image = r.Image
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
	r.Nodes, r.Total = append(r.Nodes, drained...), len(listed)
	kept, err := makeRoomForReboot(b.Rollouts, &r)
	if err != nil {
		return r, err
	}
	b.Rollouts, b.Reason = append(kept, r), "the "+r.Title()+" was started by "+t.Caller.String()
	return r, nil
}

// findBootableImage returns the named image, if a node can run its agent on it.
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
		return image, api.Invalid("image", "%s has no Linux root file system, so its nodes could not apply declarations; build an image without --initrd-only", image.Name)
	}
	return image, nil
}

// findRebootable returns those of the nodes that can be drained and rebooted, by ID. Like findNetbooted, it
// reads many at once, because all other writers wait meanwhile.
func findRebootable(t *store.Tx, ids []string) (map[string]api.Node, error) {
	nodes := map[string]api.Node{}
	err := t.EachBatch(linkedNodesQuery, lookupKeys(slices.Values(ids)), func(scan db.Scan) error {
		n, err := store.ScanNode(scan)
		drainable := n.State != api.NodeDecommissioned && (n.Policy == api.PolicyQuiesce || lifecycle.Accepts(lifecycle.Quiesce, n.Policy))
		if drainable {
			nodes[n.ID] = n
		}
		return err
	})
	return nodes, err
}

// explainNotRebootable returns the problem of a node that findRebootable has left out.
func explainNotRebootable(t *store.Tx, nodeID string) error {
	m, err := t.LoadMachineByNode(nodeID)
	if err != nil {
		return err
	}
	_, _, refusal := m.TransitionNode(lifecycle.Quiesce, lifecycle.Facts{})
	return cmp.Or[error](CheckCommandable(t, m), refusal, api.Problemf(api.CodeConflict, "cannot drain node %s", m.Node.Title()))
}

// findNetbooted returns the IDs of those nodes that boot an image, or a problem if one of them cannot boot
// this one. It returns none if image is zero.
func findNetbooted(t *store.Tx, nodes map[string]api.Node, image api.Image) (map[string]bool, error) {
	if image.Digest == "" {
		return nil, nil
	}
	netbooted := map[string]bool{}
	var refusal error
	err := t.EachBatch(netbootedNodesQuery, lookupKeys(maps.Keys(nodes)), func(scan db.Scan) error {
		var id, layout, profile string
		if err := scan(&id, &layout, &profile); err != nil {
			return err
		}
		n, m := nodes[id], store.Machine{Registration: new(store.Registration)}
		m.UUID, m.Registration.Serial, netbooted[id] = n.ServerUUID, n.Serial, true
		err := json.Unmarshal([]byte(layout), &m.Registration.DiskLayout)
		refusal = cmp.Or(refusal, checkArchitecture(n, profile, image), m.CheckPoolImportable("image", image))
		return err
	})
	return netbooted, cmp.Or(err, refusal)
}

// checkArchitecture returns a problem if a node's stored profile names an architecture that image lacks.
func checkArchitecture(n api.Node, profile string, image api.Image) error {
	var reported struct{ Profile inventory.Profile }
	if json.Unmarshal([]byte(profile), &reported) == nil && reported.Profile.Arch != "" &&
		!slices.ContainsFunc(image.Variants, func(v api.ImageVariant) bool { return v.Arch == reported.Profile.Arch }) {
		return api.Invalid("image", "%s was not built for %s, the architecture of node %s", image.Name, reported.Profile.Arch, n.Title())
	}
	return nil
}

func lookupKeys(ids iter.Seq[string]) (keys []any) {
	for _, id := range slices.Sorted(ids) {
		keys = append(keys, id)
	}
	return keys
}

// makeRoomForReboot returns the rollouts that stay in the blueprint when r starts.
func makeRoomForReboot(all []api.Rollout, r *api.Rollout) (kept []api.Rollout, err error) {
	at := map[string]int{}
	for i, n := range r.Nodes {
		at[n.ID] = i
	}
	for _, old := range all {
		shared := slices.IndexFunc(old.Nodes, func(n api.RolloutNode) bool { _, ok := at[n.ID]; return ok && !n.Step.Finished() })
		switch {
		case old.Kind != api.RolloutReboot:
		case old.State == api.RolloutRolledBack:
			if !old.ChangedImages() || slices.ContainsFunc(all, func(o api.Rollout) bool { return o.RollbackOf == old.ID }) {
				continue
			}
		case old.State.Ended(): // an upgrade can be undone until the next one starts
			canBeUndone := old.ChangedImages() && r.Image.Digest == ""
			if r.Patch != nil {
				old.Nodes = withoutDifferences(old.Nodes, at)
			}
			if !canBeUndone && !explainsUnpatchedNodes(old, r) {
				continue
			}
		case shared < 0:
		case r.Image.Digest != "" && r.Patch == nil && (old.State != api.RolloutProgressing || old.RollbackOf != ""):
			for _, n := range old.Nodes { // a failed node may be running the bad image
				if i, ok := at[n.ID]; ok && !n.Step.Finished() {
					r.Nodes[i].Previous, r.Nodes[i].Repair = n.Previous, n.Repair || old.RollbackOf != ""
				}
			}
			continue
		default:
			verb := "reboot"
			if r.Patch != nil {
				verb = "patch"
			}
			p := api.Problemf(api.CodeConflict, "cannot %s node %s: it is part of the %s, which is %s; see muster rollout status %s", verb, old.Nodes[shared].Title, old.Title(), old.State, old.ID)
			if r.Patch == nil && r.Image.Digest == "" && old.Nodes[shared].Step == api.RebootPending {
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

// PendingReboot returns the drained reboot for which a node is waiting its turn, or nil.
func (s *Service) PendingReboot(ctx context.Context, nodeID string) (*api.NodeCommand, error) {
	_, b, err := s.LoadTarget(ctx)
	if err != nil || b == nil {
		return nil, err
	}
	for _, r := range b.Rollouts {
		i := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return n.ID == nodeID && n.Step == api.RebootPending })
		if i < 0 || r.State.Ended() {
			continue
		}
		cause, err := db.Load(ctx, s.Read, "reading who started a rollout", func(from *db.ReadTx) (api.Cause, error) {
			return findRolloutCause(from, r.ID)
		})
		return &api.NodeCommand{Kind: api.CommandRebootDrained, RequestedAt: r.StartedAt, RequestedBy: cmp.Or(cause.By, "a rollout"),
			Turn: &api.RebootTurn{Rollout: r.ID, Image: r.Nodes[i].Image.Name, Patch: r.Patches(r.Nodes[i])}}, err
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

// applyRebootSteps changes boot images and reboot commands to match a change of a reboot
// rollout. old has no nodes if r is new.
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
		if r.Patches(n) {
			if err := applyPatchStep(t, old, r, was, n); err != nil {
				return err
			}
			continue
		}
		assigned, assign := assignsImage(old, was), assignsImage(r, n)
		drained, drain := was.Step == api.RebootDraining && !old.State.Ended(), n.Step == api.RebootDraining && !r.State.Ended()
		if assigned == assign && drained == drain {
			continue
		}
		m, err := loadActiveMachine(t, n.ID)
		if err != nil {
			return err
		} else if m == nil {
			continue
		}
		if assign && !assigned {
			err = assignExistingImage(t, m, n.Image, api.ImageRef{})
		} else if assigned && !assign {
			restore := t.ActFor(api.Cause{Reason: whyImageIsRestored(r, n), Rollout: r.ID})
			err = assignExistingImage(t, m, n.Previous, n.Image)
			restore()
		}
		if err != nil {
			return err
		}
		if _, _, refused := m.TransitionNode(lifecycle.Quiesce, lifecycle.Facts{}); drain && !drained && refused == nil {
			err = QueueDrainedReboot(t, m)
		} else if drained && !drain {
			err = cancelDrainedReboot(t, m)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// loadActiveMachine returns nil for a node that has left since the plan, which the next one skips.
// Refusing the blueprint instead could stop planning for all nodes.
func loadActiveMachine(t *store.Tx, nodeID string) (*store.Machine, error) {
	m, err := t.LoadMachineByNode(nodeID)
	if err == nil {
		err = m.CheckNodeActive()
	}
	switch {
	case err == nil:
		return m, nil
	case api.IsCode(err, api.CodeConflict) || api.IsCode(err, api.CodeNotFound):
		return nil, nil
	}
	return nil, err
}

// assignExistingImage is like assignImage, but does nothing if image is zero or
// was deleted.
func assignExistingImage(t *store.Tx, m *store.Machine, image, replaces api.ImageRef) error {
	if exists, err := store.ImageExists(t, image.Digest); err != nil || !exists {
		return err
	}
	return assignImage(t, m, image, replaces)
}
