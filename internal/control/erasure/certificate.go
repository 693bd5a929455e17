package erasure

import (
	"cmp"
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/erasure"
)

var erasuresOfMachineQuery = db.Define("erasures/of-machine", `
SELECT e.document FROM nodes n JOIN erasures e ON e.node_id = n.node_id
WHERE n.server_uuid = $1
ORDER BY e.created_at DESC, e.erasure_id DESC`)

// ErasureCertificate returns the certificate of the erasure with the given ID, signed by the newest CA.
// If id is a server UUID instead, it returns the certificates of all erased disks of that machine.
func (s *Service) ErasureCertificate(ctx context.Context, id string) (c api.ErasureCertificate, _ error) {
	e, err := s.Erasure(ctx, id)
	if api.IsCode(err, api.CodeNotFound) {
		return s.machineCertificates(ctx, id)
	}
	if err != nil {
		return c, err
	}
	if e.State != api.ErasureErased {
		p := api.Problemf(api.CodeConflict, "erasure %s has no certificate: its state is %s: %s", e.ID, e.State, e.Summary())
		p.State = string(e.State)
		return c, p
	}
	signed, err := s.sign(e)
	return api.ErasureCertificate{Document: string(signed), Erasures: []api.Erasure{e}}, err
}

// machineCertificates returns one document with a signed certificate for each erased disk of a machine.
func (s *Service) machineCertificates(ctx context.Context, uuid string) (api.ErasureCertificate, error) {
	c, err := db.Load(ctx, s.Snapshot, "reading a machine's erasures", func(r *db.ReadTx) (api.ErasureCertificate, error) {
		return findErasedDisks(r, uuid)
	})
	switch {
	case err != nil:
		return c, err
	case len(c.Erasures) == 0 && len(c.Uncertified) == 0:
		return c, api.Problemf(api.CodeNotFound, "%.64q is neither an erasure nor a machine that has one; see muster disk erasure ls", uuid)
	case len(c.Erasures) == 0:
		d := c.Uncertified[0]
		return c, api.Problemf(api.CodeConflict, "machine %s has no certificate: disk %s: %s", uuid, d.Disk.Describe(), d.Reason)
	}
	signed := make([][]byte, len(c.Erasures))
	for i, e := range c.Erasures {
		if signed[i], err = s.sign(e); err != nil {
			return c, err
		}
	}
	c.Document = string(erasure.Join(signed))
	return c, nil
}

// findErasedDisks divides a machine's disks into those that were erased, and those that get no
// certificate because their erasure has not succeeded or skipped them. Only the newest erasure of each
// disk counts, because the disk may have received new data after an earlier erasure.
func findErasedDisks(from db.Querier, uuid string) (c api.ErasureCertificate, _ error) {
	all, err := db.Collect(from, erasuresOfMachineQuery, []any{uuid}, db.Document[api.Erasure])
	if err != nil {
		return c, err
	}
	if len(all) == 0 {
		return c, nil
	}
	seen := map[string]bool{}
	for _, e := range all {
		switch {
		case seen[e.Disk.PreciseIdentity()]:
		case e.State == api.ErasureErased:
			c.Erasures = append(c.Erasures, e)
		default:
			c.Uncertified = append(c.Uncertified, api.SkippedDisk{Disk: e.Disk, Reason: string(e.State) + ": " + e.Summary()})
		}
		seen[e.Disk.PreciseIdentity()] = true
	}
	slices.SortFunc(c.Erasures, func(a, b api.Erasure) int { return cmp.Compare(a.Disk.Describe(), b.Disk.Describe()) })

	// The disks that an erasure of the whole machine skipped are uncertified too.
	whole, err := store.FindMachineErasure(from, all[0].NodeID)
	if whole != nil {
		for _, skipped := range whole.Skipped {
			if id := skipped.Disk.PreciseIdentity(); id == "" || !seen[id] {
				c.Uncertified = append(c.Uncertified, skipped)
			}
		}
	}
	return c, err
}

// sign returns the signed certificate of e, whose state must be ErasureErased.
func (s *Service) sign(e api.Erasure) ([]byte, error) {
	ca := s.Authority.Newest()
	signed, err := erasure.Sign(erasure.Certificate{
		Machine:    erasure.Machine{ID: e.ServerUUID, Hostname: e.NodeName, Serial: e.MachineSerial},
		ApprovedBy: e.ApprovedBy, Reason: e.Reason, ApprovedAt: e.ApprovedAt, IssuedAt: *e.EndedAt, Result: *e.Result,
	}, ca.Certificate, ca.Key)
	if err != nil {
		return nil, api.Problemf(api.CodeConflict, "%v; see muster admin ca show", err)
	}
	return signed, nil
}
