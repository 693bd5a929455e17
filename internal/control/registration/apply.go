package registration

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// FindAllExpected returns the expected machines in import order.
func FindAllExpected(from db.Querier) ([]api.ExpectedMachine, error) {
	return store.FindExpected(from, listExpectedQuery)
}

// ApplyExpected imports rows as expected machines, which are machines that an operator lists before they
// enroll. With prune, it removes all other expected machines. Mistakes in the rows are added to
// invalidList instead of being returned. The caller must check the change's impact on placements with
// planning.ReviewChange.
func ApplyExpected(t *store.Tx, rows []api.ExpectedRow, prune bool, invalidList *store.FieldErrors) error {
	if prune { // pruning comes first, so that the rows can take over the hostnames that it frees
		if err := pruneExpected(t, rows); err != nil {
			return err
		}
	}
	steps, err := importMachines(t, rows)
	for i := range steps {
		for _, e := range steps[i].Line.Errors {
			invalidList.Addf(fmt.Sprintf("expected_machines[%d].%s", i, e.Field), "%s", e.Message)
		}
	}
	return err
}

// pruneExpected removes the expected machines that none of rows describes.
func pruneExpected(t *store.Tx, rows []api.ExpectedRow) error {
	before, err := FindAllExpected(t)
	if err != nil {
		return err
	}
	shared, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	// Plan the import without running it, to learn which stored machine each row would update.
	listed := map[string]bool{}
	for _, step := range shared.PlanImport(before, rows) {
		if step.Old != nil {
			listed[step.Old.ID] = true
		}
	}
	for _, x := range before {
		if !listed[x.ID] {
			if err := removeExpected(t, x); err != nil {
				return err
			}
		}
	}
	return nil
}
