package netboot

import (
	"context"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/status"
)

// readBootForecast fills in the parts of f that its method BootForecast needs.
func (s *Service) readBootForecast(ctx context.Context, f *status.Fleet) error {
	return s.Snapshot(ctx, "reading the booters and images", func(r *db.ReadTx) error { return ReadBootForecast(r, f) })
}

// ReadBootForecast sets the booters, the boot policy and the images of f.
func ReadBootForecast(r *db.ReadTx, f *status.Fleet) (err error) {
	if f.Booters, err = store.FindBooters(r); err != nil {
		return err
	}
	if f.Policy, err = store.FindBootPolicy(r); err != nil {
		return err
	}
	joined, err := store.FindJoinedBooters(r)
	if err != nil {
		return err
	}
	f.UnservedNetworks = nil
	for _, n := range f.Policy.Networks {
		if !slices.ContainsFunc(joined, func(b *store.Booter) bool { return b.Serves(n.Name) }) {
			f.UnservedNetworks = append(f.UnservedNetworks, n.Name)
		}
	}
	f.Images, err = db.Collect(r, store.StoredImagesQuery, nil, store.ScanImage)
	return err
}

// nodeBootRecords returns a node with its link, and the boot records that are bound to its machine.
func (s *Service) nodeBootRecords(ctx context.Context, nodeID string) (n api.Node, records []api.BootRecord, err error) {
	err = s.Snapshot(ctx, "reading a node's boot records", func(r *db.ReadTx) (err error) {
		if n, err = store.FindNodeByID(r, nodeID); err != nil {
			return err
		}
		if n.Link, err = store.FindLink(r, nodeID); err != nil {
			return err
		}
		found, err := store.FindBootRecords(r, store.RecordsOfMachineQuery, n.ServerUUID)
		records = nil
		for _, b := range found {
			records = append(records, b.BootRecord)
		}
		return err
	})
	return n, records, err
}

// bootOutlooks calls visit with each node and whether it would come back from a reboot into image,
// which is empty if it does not change. It assumes that the boot records in unserved are decommissioned.
func (s *Service) bootOutlooks(ctx context.Context, nodeIDs []string, image string, unserved []string,
	visit func(api.Node, boot.Outlook) error) error {
	f := status.Fleet{AsOf: s.Now(), BooterSilence: BooterSilence}
	if err := s.readBootForecast(ctx, &f); err != nil {
		return err
	}
	forecast := f.BootForecast()
	var ref api.ImageRef
	if image != "" {
		i, err := s.images.Image(ctx, image)
		if api.IsCode(err, api.CodeNotFound) {
			return api.Invalid("image", "there is no image %.80s; list images with muster image ls", image)
		} else if err != nil {
			return err
		}
		ref = api.ImageRef{Name: i.Name, Digest: i.Digest}
	}
	for _, id := range nodeIDs {
		n, records, err := s.nodeBootRecords(ctx, id)
		if err != nil {
			return err
		}
		for i := range records {
			if slices.Contains(unserved, records[i].MAC) {
				records[i].State = api.BootDecommissioned
			}
		}
		s.MarkConnected(&n)
		local, err := s.LocalBoot(ctx, n)
		if err != nil {
			return err
		}
		if err := visit(n, forecast.Outlook(&n, records, local, ref)); err != nil {
			return err
		}
	}
	return nil
}

// AddBootOutlooks says of each node in a preview whether it can boot again.
func (s *Service) AddBootOutlooks(ctx context.Context, nodes []api.NodeImpact, w planner.WhatIf) error {
	ids, byID := make([]string, len(nodes)), map[string]*api.NodeImpact{}
	for i := range nodes {
		ids[i], byID[nodes[i].ID] = nodes[i].ID, &nodes[i]
	}
	return s.bootOutlooks(ctx, ids, w.Image, w.MACs, func(n api.Node, o boot.Outlook) error {
		if o.Obstacle == boot.ImageNotStaged && w.Event == planner.WhatIfReboot && !w.Force {
			o.Reason = "the rollout waits until the booters have downloaded the image, as is usual for a new one"
		}
		byID[n.ID].Boot = &o.BootOutlook
		return nil
	})
}

// CheckCanBoot returns a conflict if one of the nodes would not come back from a reboot into image. A
// rollout waits until the booters have downloaded an image.
func (s *Service) CheckCanBoot(ctx context.Context, nodeIDs []string, image string, inRollout bool) error {
	return s.bootOutlooks(ctx, nodeIDs, image, nil, func(n api.Node, o boot.Outlook) error {
		if o.Obstacle == boot.NoObstacle || o.Obstacle == boot.ImageNotStaged && inRollout ||
			n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned { // the request has its own error for these
			return nil
		}
		p := api.Problemf(api.CodeConflict, "cannot reboot node %s: %s", n.Title(), o.Reason)
		p.State = string(n.State)
		return p
	})
}

// LocalBoot returns what a node last reported about its EFI partitions, or nil.
func (s *Service) LocalBoot(ctx context.Context, n api.Node) (*api.LocalBoot, error) {
	if n.Link == nil || n.Link.Image.Digest == "" || n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned {
		return nil, nil
	}
	var document []byte
	err := s.Read(ctx, "reading an agent's reported state", func(r *db.ReadTx) error {
		_, err := r.Get(store.MirrorQuery, []any{n.ID, store.ProfileMirror}, new(int64), new([]byte), &document)
		return err
	})
	var reported api.Profile
	var system inventory.Profile
	if err != nil || json.Unmarshal(document, &reported) != nil || json.Unmarshal(reported.Profile, &system) != nil {
		return nil, err
	}
	return system.LocalBoot, nil
}
