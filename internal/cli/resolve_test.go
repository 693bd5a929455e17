package cli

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
	nodes := &fakeFleet{nodes: []api.Node{{ID: victim}, {ID: impostor, Hostname: api.ShortID(victim)}}}
	if n, err := findNode(t.Context(), nodes, api.ShortID(victim)); err == nil {
		t.Errorf("an ambiguous name selected node %s", n.ID)
	}
	machines := listedMachines{all: []api.Machine{{ID: impostor, State: api.MachineConflict, Serial: victim}, {ID: victim, State: api.MachineKnown}}}
	if m, err := findMachine(t.Context(), machines, victim); m.ID != victim {
		t.Errorf("the ID %s selected machine %s (%v)", victim, m.ID, err)
	}
	if got := machineRef(api.Registration{ServerUUID: impostor, Serial: victim}); got != impostor {
		t.Errorf("a hint names machine %s as %s", impostor, got)
	}
}

func TestUnapprovedMachineDoesNotShadowNode(t *testing.T) {
	const uuid, mac = "4c4c4544-0042-4a10-8054-000000000001", "52:54:00:00:00:01"
	node := api.Node{ID: "01a2b0e3-93bd-75e9-8448-768700c89923", ServerUUID: uuid, Hostname: "web1", Serial: "SN1"}
	for _, ref := range []string{"web1", "SN1", uuid[:8], api.SwapUUID(uuid)[:8], mac} {
		stranger := api.Registration{ServerUUID: "99999999-0042-4a10-8054-000000000002", State: api.Pending, Hostname: ref, Serial: ref}
		owner := api.Registration{ServerUUID: uuid, State: api.Approved, Hostname: "web1", Serial: "SN1", MACs: []string{mac}}
		f := listedRegistrations{Fleet: &fakeFleet{nodes: []api.Node{node}}, all: []api.Registration{stranger, owner}}
		if n, err := findNode(t.Context(), f, ref); n.ID != node.ID {
			t.Errorf("node %s: got %q, %v", ref, n.ID, err)
		}
		// Real machines share serial numbers, so that stays ambiguous among registrations.
		if r, err := findRegistration(t.Context(), f, ref); (r.ServerUUID == uuid) == (ref == "SN1") || r.ServerUUID == stranger.ServerUUID {
			t.Errorf("registration %s: got %q, %v", ref, r.ServerUUID, err)
		}
		if ref != uuid[:8] {
			continue
		}
		// Once it is a node too, the name is ambiguous.
		f.all[0].State = api.Approved
		f.Fleet = &fakeFleet{nodes: []api.Node{node, {ID: "01a2b0e3-9a0f-7594-9a74-c8f554aac348", ServerUUID: stranger.ServerUUID, Hostname: ref}}}
		if n, err := findNode(t.Context(), f, ref); err == nil {
			t.Errorf("a name that is also a UUID prefix selected node %s", n.ID)
		}
		if r, err := findRegistration(t.Context(), f, ref); err == nil {
			t.Errorf("a name that is also a UUID prefix selected machine %s", r.ServerUUID)
		}
	}
}

// listedRegistrations is a fleet with fixed registrations.
type listedRegistrations struct {
	api.Fleet
	all []api.Registration
}

func (l listedRegistrations) Registrations(context.Context, api.RegistrationFilter) (api.Page[api.Registration], error) {
	return api.Page[api.Registration]{Items: l.all}, nil
}

func (listedRegistrations) Registration(_ context.Context, uuid string) (api.Registration, error) {
	return api.Registration{ServerUUID: uuid}, nil
}
