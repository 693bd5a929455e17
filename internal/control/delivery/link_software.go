package delivery

import (
	"context"
	"errors"

	"muster.internal/api"
	"muster.internal/internal/control/software"
	"muster.internal/internal/control/store"
)

// LinkSoftware stores the software reported by the caller's agent. Nodes with the same packages share one
// stored list. If the report has only the digest of a list that is not stored, the receipt asks for the list.
func (op Operations) LinkSoftware(ctx context.Context, s api.Software) (api.SoftwareReceipt, error) {
	hasList := len(s.Packages) > 0 || s.PackageCount <= 0 // a list is complete without entries if the count is 0
	if hasList {
		s.Summarize() // recompute the digest, because other nodes will refer to this list by it
	}
	// Store the summary as the node's latest software report. If it has changed, the callback points the
	// node to its package list in the same transaction.
	err := op.saveMirror(ctx, op.Now(), op.by, store.SoftwareMirror, s.SoftwareSummary, func(t *store.Tx, _ mirror, _ *mirror) error {
		if hasList {
			if err := software.AddList(t, s); err != nil {
				return err
			}
		}
		return software.UseList(t, op.by.NodeID, s.ListDigest)
	})
	if errors.Is(err, software.ErrNoList) {
		return api.SoftwareReceipt{WantsList: true}, nil
	}
	return api.SoftwareReceipt{}, err
}
