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

// ReadBootForecast sets the fields of f that f.BootForecast needs: the booters, the boot policy, the
// networks without a booter, and the images.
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

// nodeBootRecords returns a node, with its Link field (its agent's connection) filled in, and the boot
// records of the node's machine.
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

// bootOutlooks calls visit with each node and a prediction of whether it would come back from a reboot.
// The argument image names the image to reboot into, or is "" for the node's current one. The argument
// unserved lists MAC addresses whose boot records the prediction treats as decommissioned.
func (s *Service) bootOutlooks(ctx context.Context, nodeIDs []string, image string, unserved []string,
	visit func(api.Node, boot.Outlook) error) error {
	f := status.Fleet{AsOf: s.Now(), BooterSilence: api.BooterSilence}
	err := s.Snapshot(ctx, "reading the booters and images", func(r *db.ReadTx) error { return ReadBootForecast(r, &f) })
	if err != nil {
		return err
	}
	forecast := f.BootForecast()
	var ref api.ImageRef
	if image != "" {
		i, err := s.images.Image(ctx, image)
		if api.IsCode(err, api.CodeNotFound) {
			return api.Invalid("image", "there is no image %.80s; list images with muster image ls", image)
		}
		if err != nil {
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

// AddBootOutlooks sets the Boot field of each node in an impact preview, which says whether the node
// could boot again after the change w.
func (s *Service) AddBootOutlooks(ctx context.Context, nodes []api.NodeImpact, w planner.WhatIf) error {
	ids := make([]string, len(nodes))
	byID := map[string]*api.NodeImpact{}
	for i := range nodes {
		ids[i] = nodes[i].ID
		byID[nodes[i].ID] = &nodes[i]
	}
	return s.bootOutlooks(ctx, ids, w.Image, w.MACs, func(n api.Node, o boot.Outlook) error {
		if o.Obstacle == boot.ImageNotStaged && w.Event == planner.WhatIfReboot && !w.Force {
			o.Reason = "the rollout waits until the booters have downloaded the image, as is usual for a new one"
		}
		byID[n.ID].Boot = &o.BootOutlook
		return nil
	})
}

// CheckCanBoot returns a conflict if one of the nodes would not come back from a reboot into the named
// image. If inRollout is true, it accepts an image that the booters have not downloaded yet, because a
// rollout waits for the download.
func (s *Service) CheckCanBoot(ctx context.Context, nodeIDs []string, image string, inRollout bool) error {
	return s.bootOutlooks(ctx, nodeIDs, image, nil, func(n api.Node, o boot.Outlook) error {
		if o.Obstacle == boot.NoObstacle || (o.Obstacle == boot.ImageNotStaged && inRollout) {
			return nil
		}
		if hasLeftFleet(n) {
			return nil // the reboot request itself refuses such a node, with a better message
		}
		p := api.Problemf(api.CodeConflict, "cannot reboot node %s: %s", n.Title(), o.Reason)
		p.State = string(n.State)
		return p
	})
}

func hasLeftFleet(n api.Node) bool {
	return n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned
}

// LocalBoot returns what a node last reported about its EFI partitions. It returns nil if the node's
// report is missing or cannot be decoded.
func (s *Service) LocalBoot(ctx context.Context, n api.Node) (*api.LocalBoot, error) {
	if n.Link == nil || n.Link.Image.Digest == "" || hasLeftFleet(n) {
		return nil, nil
	}
	// Read the control plane's copy of the profile that the agent last reported. The document is the
	// third column of the query.
	var document []byte
	err := s.Read(ctx, "reading an agent's reported state", func(r *db.ReadTx) error {
		_, err := r.Get(store.MirrorQuery, []any{n.ID, store.ProfileMirror}, new(int64), new([]byte), &document)
		return err
	})
	if err != nil {
		return nil, err
	}
	var reported api.Profile
	var system inventory.Profile
	if json.Unmarshal(document, &reported) != nil || json.Unmarshal(reported.Profile, &system) != nil {
		return nil, nil
	}
	return system.LocalBoot, nil
}
