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
type landlord struct {
	system
	api.AgentService
	guests []api.ForeignName
	heard  []string
}

func (m *landlord) Facts() (inventory.Facts, error) { return inventory.Facts{}, nil }
func (m *landlord) Disks() ([]api.Disk, error)      { return nil, nil }
func (m *landlord) Foreign() []api.ForeignName      { return m.guests }
func (m *landlord) Describe(f inventory.Facts) (json.RawMessage, error) {
	return json.Marshal(len(f.Foreign))
}

func (m *landlord) Refresh(_ context.Context, r api.RefreshRequest) (api.Registration, error) {
	m.heard = append(m.heard, string(r.Sysinfo))
	return api.Registration{}, nil
}

func (m *landlord) Heartbeat(context.Context, api.Heartbeat) (api.HeartbeatReply, error) {
	return api.HeartbeatReply{}, nil
}

func TestGuestsThatComeAndGoAreSaid(t *testing.T) {
	m, one := &landlord{}, []api.ForeignName{{Kind: "zone", Name: "a"}}
	l := &line{ctx: t.Context(), e: &env{machine: m}, remote: m}
	for _, m.guests = range [][]api.ForeignName{nil, one, one, nil, {}} {
		l.looked = time.Time{}
		if _, err := l.Beat(); err != nil {
			t.Fatal(err)
		}
	}
	if !slices.Equal(m.heard, []string{"1", "0"}) {
		t.Errorf("reported %v", m.heard)
	}
}
