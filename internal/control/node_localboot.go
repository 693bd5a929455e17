package control

import (
	"context"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// localBoot returns what a node last reported about its EFI partitions, or nil.
func (c *Control) localBoot(ctx context.Context, n api.Node) (*api.LocalBoot, error) {
	if n.Link == nil || n.Link.Image.Digest == "" || n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned {
		return nil, nil
	}
	return c.reportedLocalBoot(ctx, n.ID)
}

func (c *Control) reportedLocalBoot(ctx context.Context, nodeID string) (*api.LocalBoot, error) {
	p, err := c.store.NodeProfile(ctx, nodeID)
	if api.IsCode(err, api.CodeNotFound) {
		return nil, nil
	}
	var system inventory.Profile
	if err != nil || json.Unmarshal(p.Profile.Profile, &system) != nil {
		return nil, err
	}
	return system.LocalBoot, nil
}
