package control

import (
	"context"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/status"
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

// checkCanBoot returns a conflict if a node would need a booter to come back from a reboot into
// image, and none is serving. image is empty if it does not change.
func (c *Control) checkCanBoot(ctx context.Context, n api.NodeDetail, image string) error {
	if n.Link == nil || n.Link.Image.Digest == "" { // it runs an installed system
		return nil
	}
	reason := "it boots only from the network"
	if n.LocalBoot.CanBoot() {
		if image == "" || image == n.LocalBoot.Image.Name {
			return nil
		}
		reason = "it must fetch image " + image + " from the network"
	}
	if found, err := c.hasServingBooter(ctx); found || err != nil {
		return err
	}
	p := api.Problemf(api.CodeConflict, "cannot reboot node %s: %s, and no booter is serving; start one, and check it with muster booter ls", n.Title(), reason)
	p.State = string(n.State)
	return p
}

func (c *Control) hasServingBooter(ctx context.Context) (bool, error) {
	booters, err := c.store.Booters(ctx)
	return slices.ContainsFunc(booters, func(b api.BooterStatus) bool {
		return status.OfBooter(&b, c.now(), store.BooterSilence) == status.BooterRunning
	}), err
}

// lacksBooter reports whether the polling node could not boot now. The last booter may have stopped
// while the node was draining.
func (q *Poll) lacksBooter(ctx context.Context) (bool, error) {
	if api.ParseImageRef(q.request.Image).Digest == "" { // it runs an installed system
		return false, nil
	}
	if found, err := q.c.hasServingBooter(ctx); found || err != nil {
		return false, err
	}
	b, err := q.c.reportedLocalBoot(ctx, q.by.NodeID)
	return !b.CanBoot(), err
}
