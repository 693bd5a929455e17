package workloads_test

import (
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
)

func TestHealthFromBeforeARestartIsUnknown(t *testing.T) {
	f := NewReplicaPair(t)
	poll := func(c *control.Features, boot string) {
		f.Poll(c, api.LinkPoll{Capability: api.Capability, BootID: boot}).End()
		f.OK(c.Delivery.SaveLinks(t.Context()))
	}
	report := func(since time.Time) {
		f.Advance(time.Second)
		f.OK(ErrorOf(f.A.Delivery.SaveHealth(t.Context(), f.Now(), f.Node, []api.PlacementHealth{{ID: "p", Healthy: true, Since: since}}, true)))
	}
	expect := func(when string, c *control.Features, unknown bool) {
		t.Helper()
		h := Must[api.NodeHealth](t)(c.Delivery.LoadHealth(t.Context(), f.Node.NodeID))
		if got := h.Placements[0].Unknown; (got != "") != unknown {
			t.Errorf("%s, the health is unknown for the reason %q", when, got)
		}
	}
	report(StartTime)
	poll(f.A, "first")
	expect("at first", f.B, false)

	poll(f.B, "second")
	expect("after a new boot", f.A, true)
	report(StartTime)
	expect("after the same report", f.A, false)
	poll(f.A, "second")

	report(f.Now())
	poll(f.A, "third")
	expect("after a report that precedes the boot's first poll", f.B, false)

	f.Advance(time.Second)
	restarted := control.NewFeatures(f.A.Core.Store, control.Config{Now: f.Now})
	expect("after a restart of musterd", restarted, true)
	poll(restarted, "third")
	expect("after the agent has returned", restarted, false)
}

func TestRefusedPollRecordsNoRestart(t *testing.T) {
	f := NewReplicaPair(t)
	f.OK(ErrorOf(f.A.Delivery.SaveHealth(t.Context(), f.Now(), f.Node, []api.PlacementHealth{{ID: "p", Healthy: true, Since: StartTime}}, true)))
	request := api.LinkPoll{Capability: api.Capability, BootID: "first"}
	f.Poll(f.A, request).End()
	for {
		poll, err := f.A.Delivery.BeginPoll(t.Context(), f.Node, request)
		if err != nil {
			break // the clock stands still, so the limit is reached
		}
		poll.End()
	}
	request.BootID = "clone"
	WantCode(t, ErrorOf(f.A.Delivery.BeginPoll(t.Context(), f.Node, request)), api.CodeTooMany)
	if h := Must[api.NodeHealth](t)(f.A.Delivery.LoadHealth(t.Context(), f.Node.NodeID)); h.Placements[0].Unknown != "" {
		t.Errorf("the refused poll has changed the health: %+v", h)
	}
}

func TestCopyOfANodeIsReportedAndCompletesNoReboot(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		poll := func(boot string, busy bool) api.LinkResponse {
			request := api.LinkPoll{Version: "1", Capability: api.Capability, BootID: boot, Busy: busy, Missed: true}
			return Must[api.LinkResponse](p)(h.Client.LinkNext(p.Context(), request))
		}
		anomaly := func() string {
			return Must[[]api.Machine](p)(api.All(p.Context(), p.Full.Machines, api.MachineFilter{}))[0].Case
		}
		poll("original", true)
		poll("copy", true)
		if got := anomaly(); got != "" {
			p.Errorf("what may be a reboot is reported as %s", got)
		}
		poll("original", true)
		if got := anomaly(); got != "key_moved" {
			p.Errorf("the anomaly is %q", got)
		}

		p.Declare(h.Node, "a") // so that each poll is answered at once
		p.OK(ErrorOf(p.Control.Delivery.EnqueueCommand(p.Context(), p.Clock(), Root, h.Node, api.CommandReboot)))
		poll("original", false)
		if a := poll("copy", false); !slices.Contains(a.Commands, api.CommandReboot) {
			p.Errorf("the copy's poll has completed the reboot")
		}
		if a := poll("rebooted", false); len(a.Commands) != 0 {
			p.Errorf("after a real reboot, %v is pending", a.Commands)
		}
	})
}

// newPairWithMachine returns two replicas whose caller names its machine, as an authenticated node does.
func newPairWithMachine(t *testing.T) *ReplicaPair {
	f := NewReplicaPair(t)
	n, err := f.A.Nodes.LoadNode(t.Context(), f.Node.NodeID)
	f.OK(err)
	f.Node.ServerUUID = n.ServerUUID
	return f
}

// pollAndSave makes a machine with the given boot ID poll the replica c, which then saves that.
func pollAndSave(f *ReplicaPair, c *control.Features, boot string) {
	f.Helper()
	f.Poll(c, api.LinkPoll{Capability: api.Capability, BootID: boot, Missed: true}).End()
	f.OK(c.Delivery.SaveLinks(f.Context()))
}

func wantAnomaly(f *ReplicaPair, want string) {
	f.Helper()
	machines, err := api.All(f.Context(), f.A.As(Root).Machines, api.MachineFilter{})
	f.OK(err)
	if got := machines[0].Case; got != want {
		f.Errorf("the anomaly is %q, want %q", got, want)
	}
}

func TestCopyOfANodeOnAnotherReplicaIsReported(t *testing.T) {
	f := newPairWithMachine(t)
	for range 4 {
		pollAndSave(f, f.A, "original")
		pollAndSave(f, f.B, "copy")
	}
	wantAnomaly(f, "key_moved")
}

func TestRebootsBetweenReplicasAreNoCopy(t *testing.T) {
	f := newPairWithMachine(t)
	for _, boot := range []string{"first", "second", "third"} {
		for _, c := range []*control.Features{f.A, f.B, f.B, f.A, f.B} {
			pollAndSave(f, c, boot)
			f.OK(f.A.Delivery.SaveLinks(f.Context()))
		}
	}
	wantAnomaly(f, "")
}
