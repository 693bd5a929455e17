package cli_test

import (
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

func (m *fakeFleet) ExpectedMachines(context.Context, api.ExpectedMachineFilter) (api.Page[api.ExpectedMachine], error) {
	return api.Page[api.ExpectedMachine]{Items: m.expected}, m.checkAvailable()
}

func (m *fakeFleet) ImportMachines(_ context.Context, i api.MachineImport) (out api.ImportedMachines, err error) {
	out.DryRun = i.DryRun
	steps := inventory.BuiltinShared().PlanImport(m.expected, i.Rows)
	refused := api.Problemf(api.CodeInvalid, "")
	for _, st := range steps {
		out.Lines = append(out.Lines, st.Line)
		for _, e := range st.Line.Errors {
			refused.Errors = append(refused.Errors, api.FieldError{Field: fmt.Sprintf("line %d, %s", st.Line.Line, e.Field), Message: e.Message})
		}
	}
	if i.DryRun {
		return out, m.checkAvailable()
	}
	if n := out.Refused(); n > 0 {
		refused.Detail = fmt.Sprintf("nothing was imported: %d of %d lines are refused", n, len(out.Lines))
		return out, refused
	}
	next := append([]api.ExpectedMachine{}, m.expected...)
	for _, st := range steps {
		x := api.ExpectedMachine{ID: fmt.Sprintf("x%d", len(next)+1), ExpectedRow: st.Row, ImportedAt: noon, ImportedBy: "operator:ada"}
		if st.Old == nil {
			next = append(next, x)
			continue
		}
		for k := range next {
			if next[k].ID == st.Old.ID {
				next[k].ExpectedRow = st.Row
			}
		}
	}
	m.expected = next
	return out, m.checkAvailable()
}

func (m *fakeFleet) RemoveExpected(_ context.Context, id string) error {
	var left []api.ExpectedMachine
	for _, x := range m.expected {
		if x.ID != id {
			left = append(left, x)
		}
	}
	m.expected = left
	return m.checkAvailable()
}
