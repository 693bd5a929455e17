package store

import (
	"crypto/sha256"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

// FindPoolMembers returns the current and former members of a node's pool.
func FindPoolMembers(from db.Querier, nodeID string) (all []api.NodeDisk, err error) {
	all, err = FindNodeDisks(from, nodeID)
	return slices.DeleteFunc(all, func(d api.NodeDisk) bool { return !d.Member }), err
}

// poolMembershipResources returns the resources that declare which disks leave a node's pool and
// which replace them. A completed replacement is no longer declared: that would let the
// agent overwrite the new disk whenever the pool loses it.
func poolMembershipResources(from db.Querier, nodeID string) (all []resource.Resource, err error) {
	disks, err := FindPoolMembers(from, nodeID)
	if err != nil || !slices.ContainsFunc(disks, func(d api.NodeDisk) bool { return d.Policy != api.DiskPolicyInService }) {
		return nil, err
	}
	claims, err := FindClaims(from, NodeClaimsQuery, nodeID)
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
		if IsWithdrawnReplacement(d) {
			former.FormerMember.UnlessReplaced = byID[d.Replaces].Disk.Identity()
		}
		if !replacing(d) {
			all = append(all, former)
			continue
		}
		member := resource.Resource{PoolMember: &resource.PoolMember{Identity: byID[d.ReplacedBy].Disk.Identity(), Replaces: d.Disk.Identity()}}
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

// formerMembers returns the disks that must be out of the storage pool, one per disk
// identity. A disk with a workload claim is omitted until the claim ends. A
// decommissioned disk stays out unless it was adopted again, in which case the new
// row's policy applies.
func formerMembers(disks []api.NodeDisk, claims []api.Claim, replacing func(api.NodeDisk) bool) (out []api.NodeDisk) {
	counts := map[string]api.NodeDisk{} // the deciding row for each identity
	for _, d := range disks {
		prev, known := counts[d.Disk.Identity()]
		if !known || d.State == api.DiskInService || prev.State != api.DiskInService && replacing(d) {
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

// CompleteDeclaration returns a node's complete declaration: d without expunged disks, plus the pool
// membership changes. It also returns the JSON encoding, without a generation.
func (s *Store) CompleteDeclaration(from db.Querier, nodeID string, d resource.Declaration) (resource.Declaration, []byte, error) {
	pool, err := poolMembershipResources(from, nodeID)
	if err != nil {
		return d, nil, err
	}
	d.Generation = 0
	d.Resources, err = withoutExpungedDisks(from, nodeID, d.Resources)
	if err != nil {
		return d, nil, err
	}
	d.Resources = append(withoutPoolMembership(d.Resources), pool...)
	if err := markEncrypted(from, nodeID, d.Resources); err != nil {
		return d, nil, err
	}
	text, err := json.Marshal(d)
	return d, text, err
}

// withoutPoolMembership returns a copy of all, never nil, without the resources that only
// the control plane declares.
func withoutPoolMembership(all []resource.Resource) []resource.Resource {
	return slices.DeleteFunc(append([]resource.Resource{}, all...), func(r resource.Resource) bool { return r.IsPoolMembership() })
}

// RedeclarePool publishes a new generation of a node's declaration if the members of
// its storage pool changed, or if it has a disk that is now expunged.
func (t *Tx) RedeclarePool(m *Machine) error {
	if m.CheckNodeActive() != nil {
		return nil
	}
	prev, err := t.Store.FindDeclaration(t, m.Node.ID)
	if err != nil {
		return err
	}
	d, text, err := t.Store.CompleteDeclaration(t, m.Node.ID, prev.Declaration)
	if err != nil {
		return err
	}
	if sum := sha256.Sum256(text); ConstantTimeEqual(prev.Digest, sum[:]) || prev.Generation == 0 && len(d.Resources) == 0 {
		return nil
	}
	_, err = t.AmendDeclaration(m.Node.ID)
	return err
}
