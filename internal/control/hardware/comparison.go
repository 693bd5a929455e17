package hardware

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/comparison"
	"muster.internal/internal/domain/lifecycle"
)

var (
	putAcceptanceQuery = db.Define("accepted-differences/put", `
INSERT INTO accepted_differences (server_uuid, property, value, accepted_at, accepted_by) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (server_uuid, property) DO UPDATE SET value = $3, accepted_at = $4, accepted_by = $5`)
	dropAcceptanceQuery = db.Define("accepted-differences/drop-one",
		`DELETE FROM accepted_differences WHERE server_uuid = $1 AND property = $2`)

	missingPartsQuery = db.Define("missing-parts/get",
		`SELECT node_id, document FROM missing_parts WHERE server_uuid = $1`)
	putMissingPartsQuery = db.Define("missing-parts/put", `
INSERT INTO missing_parts (server_uuid, node_id, document) VALUES ($1, $2, $3)
ON CONFLICT (server_uuid) DO UPDATE SET node_id = $2, document = $3`)
)

// Audit actions for differences between machines.
const (
	actionAcceptDifference   = "accept_difference"
	actionWithdrawAcceptance = "withdraw_acceptance"
)

// maxPlanDifferences limits the differences that a setup plan lists. A machine with another BIOS profile
// than the others of its model differs in dozens of settings.
const maxPlanDifferences = 5

func (s *Service) CompareModels(ctx context.Context) ([]api.ModelComparison, error) {
	f, err := s.Comparison(ctx)
	if err != nil {
		return nil, err
	}
	return f.Models(), nil
}

// CompareMachine compares one machine with the others of its model. nodeID may also be a server UUID.
func (s *Service) CompareMachine(ctx context.Context, nodeID string) (api.MachineComparison, error) {
	target, err := db.Load(ctx, s.Snapshot, "finding a machine", func(r *db.ReadTx) (inventoryTarget, error) {
		target, err := findInventoryTarget(r, nodeID)
		if err != nil {
			return target, err
		}
		n, err := store.FindNode(r, target.uuid)
		if err != nil {
			return target, err
		}
		// An operator who is limited to certain nodes may name a former node of theirs, whose machine
		// has since become a node that they may not see.
		if !db.LimitOf(ctx).Allows(n.ID) {
			return target, api.Problemf(api.CodeNotFound, "%s has left the fleet", target.title)
		}
		return target, nil
	})
	if err != nil {
		return api.MachineComparison{}, err
	}
	f, err := s.comparisonWith(ctx, target.uuid)
	if err != nil {
		return api.MachineComparison{}, err
	}
	c, found := f.Machine(target.uuid)
	if !found {
		return c, api.Problemf(api.CodeNotFound,
			"%s is not compared: it has no inventory, is disabled, or has left the fleet", target.title)
	}
	return c, nil
}

// DescribeDifferences returns lines that say how a machine differs from the others of its model, for the
// operator who approves its setup. After maxPlanDifferences lines, one more line counts the rest.
func (s *Service) DescribeDifferences(ctx context.Context, uuid string) ([]string, error) {
	f, err := s.comparisonWith(ctx, uuid)
	if err != nil {
		return nil, err
	}
	all := f.Differences(uuid)
	if more := len(all) - maxPlanDifferences; more > 0 {
		all = append(all[:maxPlanDifferences],
			fmt.Sprintf("%s: see muster machine compare %s", api.Count(more, "more difference"), uuid))
	}
	return all, nil
}

// AcceptDifferences records that some of a machine's differences from the others of its model are
// intended (c.Accept), and withdraws the earlier acceptances in c.Withdraw. Each accepted value must be
// the one that the machine has now.
func (op Operations) AcceptDifferences(ctx context.Context, nodeID string, c api.AcceptanceChange) error {
	if len(c.Accept)+len(c.Withdraw) == 0 {
		return api.Invalid("accept", "name a property to accept or to withdraw")
	}
	// The values are checked against a fresh comparison, but not again in the transaction. If a value
	// changes in between, the acceptance still covers only the value that the operator saw.
	op.comparisons.invalidate()
	current, err := op.CompareMachine(ctx, nodeID)
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(c.Accept)) {
		isNamedDifference := func(p api.ComparedProperty) bool {
			differs := p.Verdict == api.ComparedDiffers || p.Verdict == api.ComparedAccepted
			return differs && p.Property == name && p.Value == c.Accept[name]
		}
		if !slices.ContainsFunc(current.Properties, isNamedDifference) {
			return api.Problemf(api.CodeConflict,
				"machine %s does not differ by %.200q being %.200q; see muster machine compare %s",
				current.Name, name, c.Accept[name], current.ServerUUID)
		}
	}
	defer op.comparisons.invalidate()
	return op.Write(ctx, "accepting hardware differences", op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachine(current.ServerUUID)
		if err != nil {
			return err
		}
		if m.StoredState == lifecycle.NoRegistration {
			return store.RegistrationNotFound(current.ServerUUID)
		}
		if err := withdrawAcceptances(t, m, c); err != nil {
			return err
		}
		return acceptDifferences(t, m, c)
	})
}

func withdrawAcceptances(t *store.Tx, m *store.Machine, c api.AcceptanceChange) error {
	for _, name := range c.Withdraw {
		deleted, err := t.Exec(dropAcceptanceQuery, m.UUID, name)
		if err != nil {
			return err
		}
		if deleted == 0 {
			return api.Problemf(api.CodeNotFound, "no difference in %.200q is accepted for machine %s", name, m.UUID)
		}
	}
	return auditAcceptance(t, m, actionWithdrawAcceptance, c.Withdraw)
}

// acceptDifferences saves and audits the acceptances in c. Accepting a lower count of some part also
// ends the condition that reports those parts as missing.
func acceptDifferences(t *store.Tx, m *store.Machine, c api.AcceptanceChange) error {
	missing, err := findMissingParts(t, m.UUID, m.Node.ID)
	if err != nil {
		return err
	}
	stillMissing := missing
	var accepted []string
	for _, name := range slices.Sorted(maps.Keys(c.Accept)) {
		_, err := t.Exec(putAcceptanceQuery, m.UUID, name, c.Accept[name], t.Now, t.Caller.String())
		if err != nil {
			return err
		}
		stillMissing = comparison.ForgetMissing(stillMissing, name)
		accepted = append(accepted, name+"="+c.Accept[name])
	}
	if err := auditAcceptance(t, m, actionAcceptDifference, accepted); err != nil {
		return err
	}
	if len(stillMissing) == len(missing) {
		return nil
	}
	last, err := store.FindLatestCollection(t, m.UUID)
	if err != nil {
		return err
	}
	h, err := last.Hardware()
	if err != nil {
		return fmt.Errorf("inventory of %s: %w", m.UUID, err)
	}
	return saveMissingParts(t, m, h, stillMissing)
}

func auditAcceptance(t *store.Tx, m *store.Machine, action string, differences []string) error {
	if len(differences) == 0 {
		return nil
	}
	_, err := t.Audit(action, "machine-of/"+m.UUID, db.Detail{"differences": strings.Join(differences, "; ")})
	return err
}

// updateMissingParts records which parts have disappeared from a node, by comparing its agent's new
// inventory h with the previous one, last. Nothing counts as missing unless the same node's agent sent both.
func updateMissingParts(t *store.Tx, m *store.Machine, last store.Collection, h api.Hardware) error {
	var missing []comparison.Part
	if last.Source == api.SourceHost && last.NodeID == m.Node.ID {
		was, err := last.Hardware()
		if err != nil {
			return fmt.Errorf("inventory of %s: %w", m.UUID, err)
		}
		if missing, err = findMissingParts(t, m.UUID, m.Node.ID); err != nil {
			return err
		}
		missing = comparison.TrackMissing(missing, was, h)
	}
	return saveMissingParts(t, m, h, missing)
}

// findMissingParts returns the parts that have disappeared from the machine with the given UUID since
// it joined the fleet as the node nodeID.
func findMissingParts(from db.Querier, uuid, nodeID string) ([]comparison.Part, error) {
	var storedNodeID, document string
	if _, err := from.Get(missingPartsQuery, []any{uuid}, &storedNodeID, &document); err != nil {
		return nil, err
	}
	if storedNodeID != nodeID {
		return nil, nil // there is no row, or it belongs to an earlier node of the machine
	}
	return decodeMissingParts(uuid, document)
}

// saveMissingParts replaces the stored list of a machine's missing parts, and updates the conditions
// that follow from that list and from the inventory h.
func saveMissingParts(t *store.Tx, m *store.Machine, h api.Hardware, missing []comparison.Part) (err error) {
	if len(missing) == 0 {
		_, err = t.Exec(store.DropMissingPartsQuery, m.UUID)
	} else {
		document, _ := json.Marshal(missing) // strings always encode
		_, err = t.Exec(putMissingPartsQuery, m.UUID, m.Node.ID, string(document))
	}
	if err != nil {
		return err
	}
	return t.ReportConditions(m.UUID, comparison.ConditionsOf(h, missing))
}
