package host

import (
	"context"
	"encoding/json"
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// A guestFixture is both a machine with guests and the control plane that it reports
// them to.
type guestFixture struct {
	system
	api.AgentService
	guests   []api.ForeignName
	reported []string
}

func (m *guestFixture) Facts() (inventory.Facts, error) { return inventory.Facts{}, nil }
func (m *guestFixture) Disks() ([]api.Disk, error)      { return nil, nil }
func (m *guestFixture) Foreign() []api.ForeignName      { return m.guests }
func (m *guestFixture) Describe(f inventory.Facts) (json.RawMessage, error) {
	return json.Marshal(len(f.Foreign))
}

func (m *guestFixture) Refresh(_ context.Context, r api.RefreshRequest) (api.Registration, error) {
	m.reported = append(m.reported, string(r.Sysinfo))
	return api.Registration{}, nil
}

func (m *guestFixture) Heartbeat(context.Context, api.Heartbeat) (api.HeartbeatReply, error) {
	return api.HeartbeatReply{}, nil
}

func TestGuestChangesAreReported(t *testing.T) {
	m, one := &guestFixture{}, []api.ForeignName{{Kind: "zone", Name: "a"}}
	l := &heartbeatClient{ctx: t.Context(), e: &env{machine: m}, remote: m}
	for _, m.guests = range [][]api.ForeignName{nil, one, one, nil, {}} {
		l.checkedAt = time.Time{}
		if _, err := l.Beat(); err != nil {
			t.Fatal(err)
		}
	}
	if !slices.Equal(m.reported, []string{"1", "0"}) {
		t.Errorf("reported %v", m.reported)
	}
}
