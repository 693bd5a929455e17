package cli_test

import (
	"context"
	"time"

	"muster.internal/api"
)

// uuidGone is a machine that was deleted a day ago.
const uuidGone = "4c4c4544-0043-5810-8032-00000000dead"

func (m *fakeFleet) Moves(_ context.Context, f api.MoveFilter) (api.Page[api.MoveRecord], error) {
	if f.ServerUUID != uuidGone && f.Node != m.nodes[0].ID {
		return api.Page[api.MoveRecord]{}, m.checkAvailable()
	}
	ended := noon.Add(-25 * time.Hour)
	return api.Page[api.MoveRecord]{Items: []api.MoveRecord{{Move: api.Move{ID: "p2", Placement: "p1", From: "n0", To: m.nodes[0].ID, StartedAt: ended.Add(-time.Minute)},
		Name: "db-1", FromMachine: uuidGone, ToMachine: uuidWeb1, Outcome: api.MoveDone, EndedAt: &ended}}}, m.checkAvailable()
}

func (m *fakeFleet) RegistrationHistory(context.Context, string) ([]api.Period, error) {
	gone := noon.Add(-24 * time.Hour)
	return []api.Period{{State: api.Pending, Since: gone.Add(-time.Hour), Until: &gone, Event: "register", By: "anonymous"},
		{Since: gone, Event: "delete", By: "operator:admin"}}, m.checkAvailable()
}
