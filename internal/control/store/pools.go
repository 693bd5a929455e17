package store

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// findPool returns the pool that a node's agent last reported, or the reason why it is
// unknown.
func findPool(from source, nodeID string) (p *inventory.Pool, unknown string, err error) {
	link, err := findLink(from, nodeID)
	if err != nil {
		return nil, "", err
	}
	if why := link.PoolStatusBlocker(); why != "" {
		return nil, why, nil
	}
	document := ""
	if _, err := from.get(getMirror, []any{nodeID, profileMirror}, new(int64), new([]byte), &document); err != nil {
		return nil, "", err
	}
	var said api.Profile
	if json.Unmarshal([]byte(document), &said) == nil {
		p = poolIn(said)
	}
	if p == nil {
		return nil, "its agent has not reported an open pool with this machine's stamp, or cannot inspect pools", nil
	}
	return p, "", nil
}

// poolIn returns the pool in an agent's profile, or nil.
func poolIn(said api.Profile) *inventory.Pool {
	var is inventory.Profile
	if json.Unmarshal(said.Profile, &is) != nil {
		return nil
	}
	return is.Pool
}

// findMembers returns the current and former members of a node's pool.
func findMembers(from source, nodeID string) (all []api.NodeDisk, err error) {
	err = from.each(disksShown, []any{nodeID}, func(scan func(...any) error) error {
		d, err := scanNodeDisk(scan)
		if d.Member {
			all = append(all, d)
		}
		return err
	})
	return all, err
}

// poolNeeds returns the reason why a disk cannot leave its node's pool. It returns ""
// if it can, or if it is not a member.
func poolNeeds(from source, d api.NodeDisk) (why string, err error) {
	if !d.Member || d.ReplacedBy != "" {
		return "", nil
	}
	if why := takesPlace(from, d); why != "" {
		return why, nil
	}
	p, unknown, err := findPool(from, d.NodeID)
	if err != nil || unknown != "" {
		return unknown, err
	}
	members, err := findMembers(from, d.NodeID)
	var leaving []string
	for _, other := range members {
		if other.ID != d.ID && other.ReplacedBy == "" && other.Policy != api.DiskPolicyInService && other.State == api.DiskInService {
			leaving = append(leaving, other.Disk.Identity())
		}
	}
	return p.Without(d.Disk.Identity(), leaving), err
}

// takesOut reports whether an event removes a disk from its pool.
func takesOut(e api.Event) bool { return e == lifecycle.RemoveDisk || e == lifecycle.ExpungeDisk }

// membership returns the resources that declare which disks leave a node's pool and
// which replace them. A completed replacement is no longer declared: that would let the
// agent overwrite the new disk whenever the pool loses it.
func membership(from source, nodeID string) (all []resource.Resource, err error) {
	disks, err := findMembers(from, nodeID)
	if err != nil || !slices.ContainsFunc(disks, func(d api.NodeDisk) bool { return d.Policy != api.DiskPolicyInService }) {
		return nil, err
	}
	claims, err := findClaims(from, claimsOf, nodeID)
	if err != nil {
		return nil, err
	}
	byID := map[string]api.NodeDisk{}
	for _, d := range disks {
		byID[d.ID] = d
	}
	replacing := func(d api.NodeDisk) bool {
		by := byID[d.ReplacedBy]
		return by.Replaces == d.ID && by.Policy == api.DiskPolicyInService
	}
	out := formerMembers(disks, claims, replacing)
	var members, left []resource.Resource
	for _, d := range out {
		former := resource.Resource{FormerMember: &resource.FormerMember{Identity: d.Disk.Identity()}}
		if withdrawn(d) {
			former.FormerMember.UnlessInsteadOf = byID[d.Replaces].Disk.Identity()
		}
		if !replacing(d) {
			all = append(all, former)
			continue
		}
		member := resource.Resource{PoolMember: &resource.PoolMember{Identity: byID[d.ReplacedBy].Disk.Identity(), InsteadOf: d.Disk.Identity()}}
		for _, other := range out { // a canceled replacement must leave before the new one joins
			if other.Replaces == d.ID {
				member.After = append(member.After, resource.NewRef(resource.KindFormerMember, other.Disk.Identity()))
			}
		}
		former.After = []resource.Ref{member.Ref()}
		members, left = append(members, member), append(left, former)
	}
	return slices.Concat(all, members, left), nil
}

// formerMembers returns the disks that must be out of the pool, one per identity. A
// claimed disk waits. A decommissioned disk stays out unless it was adopted again, in
// which case the new row's policy applies.
func formerMembers(disks []api.NodeDisk, claims []api.Claim, replacing func(api.NodeDisk) bool) (out []api.NodeDisk) {
	counts := map[string]api.NodeDisk{} // the deciding row for each identity
	for _, d := range disks {
		was, known := counts[d.Disk.Identity()]
		if !known || d.State == api.DiskInService || was.State != api.DiskInService && replacing(d) {
			counts[d.Disk.Identity()] = d
		}
	}
	for _, d := range disks {
		claimed := d.Policy != api.DiskPolicyExpunged && d.State == api.DiskInService &&
			slices.ContainsFunc(claims, func(c api.Claim) bool { return c.DiskID == d.ID && c.Live() })
		if identity := d.Disk.Identity(); identity != "" && counts[identity].ID == d.ID && d.Policy != api.DiskPolicyInService && !claimed {
			out = append(out, d)
		}
	}
	return out
}

// whole returns a node's complete declaration: d plus the pool membership changes. It
// also returns the JSON encoding, without a generation.
func (s *Store) whole(from source, nodeID string, d resource.Declaration) (resource.Declaration, []byte, error) {
	pool, err := membership(from, nodeID)
	if err != nil {
		return d, nil, err
	}
	d.Generation = 0
	declared := slices.DeleteFunc(slices.Clone(d.Resources), func(r resource.Resource) bool { return r.OfPool() })
	if d.Resources = append(declared, pool...); d.Resources == nil {
		d.Resources = []resource.Resource{}
	}
	text, err := json.Marshal(d)
	return d, text, err
}

// tellPool publishes a new generation for a node if its pool membership changed.
func (t *tx) tellPool(m *machine) error {
	if m.over() != nil {
		return nil
	}
	was, err := t.s.findDeclaration(t, m.node.ID)
	if err != nil {
		return err
	}
	d, text, err := t.s.whole(t, m.node.ID, was.Declaration)
	if err != nil {
		return err
	}
	if sum := sha256.Sum256(text); equal(was.digest, sum[:]) || was.Generation == 0 && len(d.Resources) == 0 {
		return nil
	}
	return t.amend(m.node, was.Generation, d, text)
}

// TellPools brings the pool membership in the given nodes' declarations up to date,
// including disks whose claims have ended.
func (s *Store) TellPools(ctx context.Context, now time.Time, by api.Caller, nodeIDs []string) error {
	for _, id := range nodeIDs {
		told := false
		if err := s.read(ctx, "checking declared pool membership", func(r *reading) error {
			was, err := s.findDeclaration(r, id)
			if err != nil {
				return err
			}
			_, text, err := s.whole(r, id, was.Declaration)
			sum := sha256.Sum256(text)
			told = equal(was.digest, sum[:])
			return err
		}); err != nil {
			return err
		}
		if told {
			continue
		}
		if err := s.write(ctx, "publishing pool membership", now, by, func(t *tx) error {
			m, err := t.onNode(id)
			if err != nil {
				return err
			}
			return t.tellPool(m)
		}); err != nil && !api.IsCode(err, api.CodeConflict) {
			return err
		}
	}
	return nil
}

// needed adds to a conflict the reason why the pool needs a disk, and the alternatives.
func needed(err error, why string) error {
	p, is := err.(*api.Problem)
	if is && p.Code == api.CodeConflict && why != "" {
		p.Detail += ": " + why + ". Replace it with another disk (muster disk replace), or remove the whole node (muster node graceful-remove)"
		p.Allowed = append(slices.DeleteFunc(p.Allowed, func(verb string) bool { return verb == "graceful-remove" || verb == "expunge" }), "replace")
	}
	return err
}
