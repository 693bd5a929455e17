package control

import (
	"context"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/store"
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
	booters, err := c.store.Booters(ctx)
	if err != nil || slices.ContainsFunc(booters, func(b api.BooterStatus) bool {
		return !b.Stopped && !b.Offline && c.now().Sub(*b.LastSeen) < store.BooterSilence
	}) {
		return err
	}
	p := api.Problemf(api.CodeConflict, "cannot reboot node %s: %s, and no booter is serving; start one, and check it with muster booter ls", n.Title(), reason)
	p.State = string(n.State)
	return p
}

// lacksBooter reports whether the polling node could not boot now. The last booter may have stopped
// while the node was draining.
func (q *Poll) lacksBooter(ctx context.Context) (lacks bool, err error) {
	n := api.NodeDetail{Node: api.Node{ID: q.by.NodeID, Link: &api.NodeLink{Image: api.ParseImageRef(q.request.Image)}}}
	if n.LocalBoot, err = q.c.localBoot(ctx, n.Node); err == nil {
		err = q.c.checkCanBoot(ctx, n, "")
	}
	if api.IsCode(err, api.CodeConflict) {
		return true, nil
	}
	return false, err
}
