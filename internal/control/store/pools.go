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

// findPool is what the host of a node said last of its pool, or why nothing is
// known of it.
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
		return nil, "its host has said nothing of an open pool with its machine's stamp, or cannot look at one", nil
	}
	return p, "", nil
}

// poolIn is the pool in what a host said of its machine, or nil.
func poolIn(said api.Profile) *inventory.Pool {
	var is inventory.Profile
	if json.Unmarshal(said.Profile, &is) != nil {
		return nil
	}
	return is.Pool
}

// findMembers are the disks that are of a node's pool, or were.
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

// poolNeeds says why a node's pool cannot do without one of its disks; empty: it
// can, or the disk is none of its members.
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

// takesOut tells whether an event is one that takes a disk out of its pool.
func takesOut(e api.Event) bool { return e == lifecycle.RemoveDisk || e == lifecycle.ExpungeDisk }

// membership are the disks that are to be no part of a node's pool any more, and
// those that are taking their places there. One that has taken it is declared no
// longer: that would allow its host to write over it whenever the pool has lost it.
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
		for _, other := range out { // one that was to take the place leaves before another does
			if other.Replaces == d.ID {
				member.After = append(member.After, resource.NewRef(resource.KindFormerMember, other.Disk.Identity()))
			}
		}
		former.After = []resource.Ref{member.Ref()}
		members, left = append(members, member), append(left, former)
	}
	return slices.Concat(all, members, left), nil
}

// formerMembers are those of a pool's disks that are to be out of it, each identity
// once. One that somebody still claims waits; one that is decommissioned stays out,
// unless it was adopted again: then what is wanted of it now counts.
func formerMembers(disks []api.NodeDisk, claims []api.Claim, replacing func(api.NodeDisk) bool) (out []api.NodeDisk) {
	counts := map[string]api.NodeDisk{} // by identity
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

// whole is what a node is told: what was declared of it and, whoever did that, the
// disks that leave its pool or come to it. Its text has no generation.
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

// tellPool declares a node anew when other disks are to leave its pool than it was
// told.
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

// TellPools sees to it that nodes know which disks are to leave their pools: also of
// those whose claims ended.
func (s *Store) TellPools(ctx context.Context, now time.Time, by api.Caller, nodeIDs []string) error {
	for _, id := range nodeIDs {
		told := false
		if err := s.read(ctx, "looking whether a node knows which disks leave its pool", func(r *reading) error {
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
		if err := s.write(ctx, "telling a node which disks leave its pool", now, by, func(t *tx) error {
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

// needed adds to a refusal why the pool cannot do without a disk, and what can be
// done.
func needed(err error, why string) error {
	p, is := err.(*api.Problem)
	if is && p.Code == api.CodeConflict && why != "" {
		p.Detail += ": " + why + ". Another disk can take its place (muster disk replace), or the whole machine be taken out (muster node graceful-remove)"
		p.Allowed = append(slices.DeleteFunc(p.Allowed, func(verb string) bool { return verb == "graceful-remove" || verb == "expunge" }), "replace")
	}
	return err
}
