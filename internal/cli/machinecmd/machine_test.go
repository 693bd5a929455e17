package machinecmd

import (
	"context"
	"testing"

	"muster.internal/api"
)

// listedMachines is a fleet that has only machines.
type listedMachines struct {
	api.Fleet
	all []api.Machine
}

func (l listedMachines) Machines(context.Context, api.MachineFilter) (api.Page[api.Machine], error) {
	return api.Page[api.Machine]{Items: l.all}, nil
}

func (listedMachines) Machine(_ context.Context, id string) (api.Machine, error) {
	return api.Machine{ID: id}, nil
}

func TestMachineNamedAfterAnotherID(t *testing.T) {
	const victim, impostor = "01a2b0e3-93bd-75e9-8448-768700c89923", "01a2b0e3-9a0f-7594-9a74-c8f554aac348"
	machines := listedMachines{all: []api.Machine{{ID: impostor, State: api.MachineConflict, Serial: victim}, {ID: victim, State: api.MachineKnown}}}
	if m, err := findMachine(t.Context(), machines, victim); m.ID != victim {
		t.Errorf("the ID %s selected machine %s (%v)", victim, m.ID, err)
	}
}
