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
	p, err := c.store.NodeProfile(ctx, n.ID)
	if api.IsCode(err, api.CodeNotFound) {
		return nil, nil
	}
	var system inventory.Profile
	if err != nil || json.Unmarshal(p.Profile.Profile, &system) != nil {
		return nil, err
	}
	return system.LocalBoot, nil
}
