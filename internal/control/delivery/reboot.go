package delivery

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/software"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

func (op Operations) RebootNodes(ctx context.Context, r api.RebootRequest) (api.Rollout, error) {
	// Let a dry run preview the effect of the reboots on workloads.
	core.Assume(ctx, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: r.NodeIDs, Order: r.Order, Image: r.Image})
	if err := op.checkRebootImages(ctx, r.NodeIDs, r.Image); err != nil {
		return api.Rollout{}, err
	}
	return op.planning.StartReboots(ctx, op.Now(), op.by, r)
}

func (op Operations) PatchNodes(ctx context.Context, r api.PatchRequest) (api.Rollout, error) {
	// Let a dry run preview the effect of the patch on workloads.
	core.Assume(ctx, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: r.NodeIDs, Order: r.Order, Image: r.Image, Patch: &r.Patch})
	if err := op.checkRebootImages(ctx, r.NodeIDs, r.Image); err != nil {
		return api.Rollout{}, err
	}
	if err := op.checkPatchPackages(ctx, r); err != nil {
		return api.Rollout{}, err
	}
	return op.planning.StartPatch(ctx, op.Now(), op.by, r)
}

// checkPatchPackages validates a patch request, and refuses a package that none of the nodes has
// installed. With such a misspelled name, the rollout would complete without installing anything.
func (s *Service) checkPatchPackages(ctx context.Context, r api.PatchRequest) error {
	if err := r.Patch.Validate(); err != nil {
		return err
	}
	return s.Snapshot(ctx, "checking the packages of a patch", func(t *db.ReadTx) error {
		return software.CheckInstalled(t, r.NodeIDs, r.Packages)
	})
}

// checkRebootImages returns a conflict if one of the nodes runs an image without an agent, or would
// not come back with an agent from a reboot into the given image. An empty image name stands for the
// image that each node is already assigned.
func (s *Service) checkRebootImages(ctx context.Context, nodeIDs []string, image string) error {
	if err := s.checkNodeImages(ctx, nodeIDs, "reboot", image == ""); err != nil {
		return err
	}
	return s.netboot.CheckCanBoot(ctx, nodeIDs, image, true)
}

func (op Operations) ForceReboot(ctx context.Context, r api.ForceRebootRequest) (impact api.RebootImpact, err error) {
	// Let a dry run preview the effect of the reboots on workloads.
	core.Assume(ctx, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: r.NodeIDs, Force: true})
	if len(r.NodeIDs) == 0 {
		return impact, api.Invalid("node_ids", "name at least one node")
	}
	if err := op.checkNodeImages(ctx, r.NodeIDs, "send a command to", false); err != nil {
		return impact, err
	}
	if err := op.netboot.CheckCanBoot(ctx, r.NodeIDs, "", false); err != nil {
		return impact, err
	}
	in, _, err := op.planning.ReadInput(ctx, true) // even without modules, a reboot may affect a trust quorum
	if err != nil {
		return impact, err
	}
	impact.Impacts = append(planner.RebootImpacts(in, r.NodeIDs), planner.QuorumImpacts(in, r.NodeIDs)...)
	return impact, op.queueForcedReboots(ctx, op.Now(), op.by, r, impact)
}

func (op Operations) SendCommand(ctx context.Context, nodeID string, kind api.CommandKind) (api.NodeCommand, error) {
	// The reboot command is not accepted here. It must go through RebootNodes or ForceReboot, which
	// check the disruption budget or the impact on workloads.
	if err := api.OneOf("kind", kind, []api.CommandKind{api.CommandReportNow, api.CommandRetire, api.CommandRekey}); err != nil {
		return api.NodeCommand{}, err
	}
	if kind == api.CommandRetire {
		// A dry run previews the retirement of an agent as the removal of its node.
		core.Assume(ctx, planner.WhatIf{Event: lifecycle.GracefulRemove, Nodes: []string{nodeID}})
	}
	node, err := op.nodes.LinkedNode(ctx, nodeID)
	if err != nil {
		return api.NodeCommand{}, err
	}
	if err := checkNodeImage(node, "send a command to"); err != nil {
		return api.NodeCommand{}, err
	}
	return op.EnqueueCommand(ctx, op.Now(), op.by, nodeID, kind)
}

var setupImagesQuery = db.Define("images/of-all-machines", store.SelectSetupImages+` ORDER BY b.mac`)

// checkNodeImages calls checkNodeImage for many nodes. To save queries, it loads only the nodes whose assigned
// image may lack an agent. If afterBoot is set, a node fails even if its agent is connected at present.
func (s *Service) checkNodeImages(ctx context.Context, nodeIDs []string, operation string, afterBoot bool) error {
	suspects, err := db.Load(ctx, s.Snapshot, "finding the nodes whose image has no agent", func(r *db.ReadTx) (map[string]bool, error) {
		images, err := store.FindInitrdOnlyImages(r, setupImagesQuery)
		ids := map[string]bool{}
		for uuid, name := range images {
			if name == "" {
				continue
			}
			m, err := store.FindMachine(r, uuid)
			if err != nil {
				return nil, err
			}
			ids[m.Node.ID] = true
		}
		return ids, err
	})
	if err != nil {
		return err
	}
	for _, id := range nodeIDs {
		if !suspects[id] {
			continue
		}
		n, err := s.nodes.LinkedNode(ctx, id)
		if err != nil {
			return err
		}
		if afterBoot {
			n.Link = nil // being connected proves nothing about the next boot
		}
		if err := checkNodeImage(n, operation); err != nil {
			return err
		}
	}
	return nil
}

// checkNodeImage returns a conflict if the node's image has no agent that could
// carry out the operation.
func checkNodeImage(n api.NodeDetail, operation string) error {
	reason := n.ImageProblem()
	if reason == "" {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "cannot %s node %s: %s", operation, n.Title(), reason)
	p.State = string(n.State)
	return p
}
