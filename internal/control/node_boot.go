package control

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/status"
)

// bootOutlooks calls visit with each node and whether it would come back from a reboot into image,
// which is empty if it does not change. It assumes that the boot records in unserved are decommissioned.
func (c *Control) bootOutlooks(ctx context.Context, nodeIDs []string, image string, unserved []string,
	visit func(api.Node, boot.Outlook) error) error {
	f := status.Fleet{AsOf: c.now(), BooterSilence: store.BooterSilence}
	if err := c.store.ReadBootForecast(ctx, &f); err != nil {
		return err
	}
	forecast := f.BootForecast()
	var ref api.ImageRef
	if image != "" {
		i, err := c.store.Image(ctx, image)
		if api.IsCode(err, api.CodeNotFound) {
			return api.Invalid("image", "there is no image %.80s; list images with muster image ls", image)
		} else if err != nil {
			return err
		}
		ref = api.ImageRef{Name: i.Name, Digest: i.Digest}
	}
	for _, id := range nodeIDs {
		n, records, err := c.store.NodeBootRecords(ctx, id)
		if err != nil {
			return err
		}
		for i := range records {
			if slices.Contains(unserved, records[i].MAC) {
				records[i].State = api.BootDecommissioned
			}
		}
		c.presence.fillLink(c.now(), &n)
		local, err := c.localBoot(ctx, n)
		if err != nil {
			return err
		}
		if err := visit(n, forecast.Outlook(&n, records, local, ref)); err != nil {
			return err
		}
	}
	return nil
}

// addBootOutlooks says of each node in a preview whether it can boot again.
func (c *Control) addBootOutlooks(ctx context.Context, nodes []api.NodeImpact, w api.WhatIf) error {
	ids, byID := make([]string, len(nodes)), map[string]*api.NodeImpact{}
	for i := range nodes {
		ids[i], byID[nodes[i].ID] = nodes[i].ID, &nodes[i]
	}
	return c.bootOutlooks(ctx, ids, w.Image, w.MACs, func(n api.Node, o boot.Outlook) error {
		byID[n.ID].Boot = &o.BootOutlook
		return nil
	})
}

// checkCanBoot returns a conflict if one of the nodes would not come back from a reboot into image. A
// rollout waits until the booters have downloaded an image.
func (c *Control) checkCanBoot(ctx context.Context, nodeIDs []string, image string, inRollout bool) error {
	return c.bootOutlooks(ctx, nodeIDs, image, nil, func(n api.Node, o boot.Outlook) error {
		if o.Obstacle == boot.NoObstacle || o.Obstacle == boot.ImageNotStaged && inRollout ||
			n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned { // the request has its own error for these
			return nil
		}
		p := api.Problemf(api.CodeConflict, "cannot reboot node %s: %s", n.Title(), o.Reason)
		p.State = string(n.State)
		return p
	})
}

// checkMachinesCanBoot is checkCanBoot for those of the machines whose agents are connected. A power
// cycle cannot make things worse for the others.
func (s session) checkMachinesCanBoot(ctx context.Context, machines []string) error {
	var ids []string
	for _, uuid := range machines[:min(len(machines), api.MaxPowerMachines)] {
		records, err := s.machineRecords(ctx, status.Keys{ServerUUID: uuid})
		if err != nil {
			return err
		}
		for _, n := range records.Nodes {
			if n.Link != nil && n.Link.Linked {
				ids = append(ids, n.ID)
			}
		}
	}
	return s.checkCanBoot(ctx, ids, "", false)
}
