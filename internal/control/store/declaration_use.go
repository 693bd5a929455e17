package store

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

var placementOnDiskQuery = db.Define("placements/any-on-disk", `
SELECT 1 FROM placements
WHERE node_id = $1 AND state <> 'removed' AND state <> 'lost' AND (disk_id = $2 OR transient_id = $2) LIMIT 1`)

// FindOwnDisks returns the node's current and former disks that the given resources mount.
func FindOwnDisks(from db.Querier, nodeID string, own blueprint.Own) ([]blueprint.OwnDisk, error) {
	if !own.MountsDisks() {
		return nil, nil
	}
	records, err := FindNodeDisks(from, nodeID)
	if err != nil {
		return nil, err
	}
	return own.Disks(records), nil
}

// withoutExpungedDisks returns the given resources, except for the node's expunged disks and the paths on
// those disks. It marks the workloads that depend on such a disk as stopped. It makes no difference
// whether a module or an operator declared a resource.
//
// An expunged disk that a placement still uses is kept for now. The planner first ends that placement,
// and then publishes a new declaration for the node.
func withoutExpungedDisks(from db.Querier, nodeID string, all []resource.Resource, parts []resource.Part) ([]resource.Resource, error) {
	disks, err := FindOwnDisks(from, nodeID, all)
	if err != nil {
		return nil, err
	}
	var expunged []resource.Ref
	for _, d := range disks {
		if !d.Expunged {
			continue
		}
		placed, err := from.Get(placementOnDiskQuery, []any{nodeID, d.ID}, new(int))
		if err != nil {
			return nil, err
		}
		if !placed {
			expunged = append(expunged, d.Ref)
		}
	}
	if len(expunged) > 0 {
		all, _, _ = blueprint.WithoutDisks(all, parts, expunged)
	}
	return all, nil
}

// FindOwnInEffect returns the resources that are declared directly on a node, not by a module, as the
// node receives them. If the agent has reverted the newest such declaration, the last one that it
// applied is used. Expunged disks are left out.
func (s *Store) FindOwnInEffect(from db.Querier, nodeID string) (blueprint.Own, error) {
	row, err := FindOwnDeclaration(from, nodeID)
	if err != nil {
		return nil, err
	}
	d, err := s.OpenOwnInEffect(row)
	if err != nil {
		return nil, err
	}
	return withoutExpungedDisks(from, nodeID, d.Resources, nil)
}

// CheckNoOwnData returns a conflict if any resource that is declared directly on a node holds data that
// is not marked as disposable. The argument verb names the refused operation in the error, such as "remove".
func (t *Tx) CheckNoOwnData(verb string, n *api.Node) error {
	own, err := t.Store.FindOwnInEffect(t, n.ID)
	if err != nil {
		return err
	}
	if data := own.Data(); len(data) > 0 {
		return api.Problemf(api.CodeConflict, "cannot %s node %s: its own declaration keeps data in %s; copy the data, then take that out or "+
			"mark it as disposable (muster machine config set %s FILE), or expunge the node if it is dead", verb, n.Title(), api.JoinList(data), n.Ref())
	}
	return nil
}

// DescribeOwnUse returns a message, with a remedy, if a resource that is declared directly on the node
// uses the disk d. Otherwise it returns "".
func (t *Tx) DescribeOwnUse(nodeID string, d api.Disk) (string, error) {
	own, err := t.Store.FindOwnInEffect(t, nodeID)
	if err != nil {
		return "", err
	}
	i := slices.IndexFunc(own, func(r resource.Resource) bool { return r.Disk != nil && d.IsNamedBy(r.Disk.Identity) })
	if i < 0 {
		return "", nil
	}
	return fmt.Sprintf("the node's own declaration has it as %s; declare the node without it (muster machine config set %s FILE)", own[i].Ref(), nodeID), nil
}
