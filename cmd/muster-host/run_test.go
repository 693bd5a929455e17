package main

import (
	"context"
	"encoding/json"
	"slices"
	"testing"
	"time"

	"muster.internal"
	"muster.internal/inventory"
)

// A landlord is a machine with guests, and the control plane that hears of them.
type landlord struct {
	system
	muster.ForHost
	guests []muster.ForeignName
	heard  []string
}

func (m *landlord) Facts() (inventory.Facts, error) { return inventory.Facts{}, nil }
func (m *landlord) Disks() ([]muster.Disk, error)   { return nil, nil }
func (m *landlord) Foreign() []muster.ForeignName   { return m.guests }
func (m *landlord) Describe(f inventory.Facts) (json.RawMessage, error) {
	return json.Marshal(len(f.Foreign))
}

func (m *landlord) Refresh(_ context.Context, r muster.RefreshRequest) (muster.Registration, error) {
	m.heard = append(m.heard, string(r.Sysinfo))
	return muster.Registration{}, nil
}

func (m *landlord) Heartbeat(context.Context, muster.Heartbeat) (muster.HeartbeatReply, error) {
	return muster.HeartbeatReply{}, nil
}

func TestGuestsThatComeAndGoAreSaid(t *testing.T) {
	m, one := &landlord{}, []muster.ForeignName{{Kind: "zone", Name: "a"}}
	l := &line{ctx: t.Context(), e: &env{machine: m}, api: m}
	for _, m.guests = range [][]muster.ForeignName{nil, one, one, nil, {}} {
		l.looked = time.Time{}
		if _, err := l.Beat(); err != nil {
			t.Fatal(err)
		}
	}
	if !slices.Equal(m.heard, []string{"1", "0"}) {
		t.Errorf("it heard of %v", m.heard)
	}
}
