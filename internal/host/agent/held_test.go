package agent

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func migratingState(role resource.MigrationRole, action resource.MigrationAction) PersistedState {
	vm := &resource.VM{Name: "vm-1", Migration: &resource.Migration{Role: role, Action: action}}
	return PersistedState{Declaration: &resource.Declaration{
		Resources: []resource.Resource{{VM: vm}},
		Workloads: []resource.Workload{{ID: "p1", Resources: []resource.Ref{"vm:vm-1"}}},
	}}
}

func guestAt(step resource.MigrationStep, state resource.GuestState) GuestReader {
	return func(string, string) *resource.GuestStatus { return &resource.GuestStatus{Step: step, State: state} }
}

func TestHeldNodeSaysWhereMigratingGuestIs(t *testing.T) {
	const source, destination, start = resource.MigrationSource, resource.MigrationDestination, resource.MigrationStart
	const running, paused, stopped = resource.GuestRunning, resource.GuestPaused, resource.GuestStopped
	asked := &api.Problem{Type: api.TypeHeld, State: api.HeldUncompared}
	for _, c := range []struct {
		role   resource.MigrationRole
		action resource.MigrationAction
		step   resource.MigrationStep
		state  resource.GuestState
		want   string
	}{
		{source, "", resource.MigrationCopying, running, "here"},
		{source, start, resource.MigrationCopying, running, "unknown"},
		{source, start, resource.MigrationFailed, stopped, "here"},
		{source, start, resource.MigrationGivenUp, running, "elsewhere"}, // as it was last inspected
		{source, start, resource.MigrationDone, stopped, "elsewhere"},
		{destination, start, "", stopped, "elsewhere"},
		{destination, start, resource.MigrationPrepared, stopped, "elsewhere"},
		{destination, start, resource.MigrationArrived, paused, "here"},
		{destination, start, resource.MigrationDone, running, "here"},
		{destination, start, resource.MigrationFailed, stopped, "elsewhere"},
		{destination, resource.MigrationRecover, resource.MigrationFailed, running, "here"},
	} {
		h, got := migratingState(c.role, c.action), "elsewhere"
		if digests := h.DigestsToSend(asked, nil, api.SharedVersion{}, guestAt(c.step, c.state)); digests == nil {
			got = "unknown"
		} else if len(resource.RunningWorkloads(digests)) == 1 {
			got = "here"
		}
		if got != c.want || h.Declaration.Resources[0].Stopped {
			t.Errorf("%+v: the guest is %s, and its declaration is %+v", c, got, h.Declaration.Resources[0])
		}
	}
}

func TestHeldNodeCorrectsItsDigests(t *testing.T) {
	h, held := migratingState(resource.MigrationDestination, resource.MigrationStart), &api.Problem{Type: api.TypeHeld}
	waiting, arrived := guestAt(resource.MigrationPrepared, resource.GuestStopped), guestAt(resource.MigrationDone, resource.GuestRunning)
	sent := h.DigestsToSend(&api.Problem{Type: api.TypeHeld, State: api.HeldUncompared}, nil, api.SharedVersion{}, waiting)
	if again := h.DigestsToSend(held, sent, api.SharedVersion{}, waiting); again != nil {
		t.Errorf("sends %v again", again)
	}
	for _, remembered := range []map[string]string{sent, nil} { // a restarted agent remembers nothing
		if now := h.DigestsToSend(held, remembered, api.SharedVersion{}, arrived); len(resource.RunningWorkloads(now)) != 1 {
			t.Errorf("sends %v after the guest has arrived", now)
		}
	}
}

func TestDigestsIncludeThePeers(t *testing.T) {
	digests := PersistedState{}.DigestsToSend(&api.Problem{Type: api.TypeHeld}, nil, api.SharedVersion{Version: 2, Digest: "d"}, nil)
	if digests[resource.SharedPeers] != "d" || len(resource.RunningWorkloads(digests)) > 0 {
		t.Errorf("the digests are %v", digests)
	}
}
