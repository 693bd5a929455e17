package host

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/testbed"
)

func portOf(t *testing.T, l net.Listener) int { t.Helper(); return l.Addr().(*net.TCPAddr).Port }

// TestProbe checks the result and reason for each kind of endpoint.
func TestProbe(t *testing.T) {
	t.Parallel()
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/away":
			http.Redirect(w, r, "/up", http.StatusFound)
		case "/slow":
			<-r.Context().Done()
		case "/busy":
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer s.Close()
	six, err := net.Listen("tcp6", fmt.Sprintf("[::1]:%d", testbed.Port()))
	if err != nil {
		t.Fatal(err)
	}
	defer six.Close()
	mute := listen(t, "127.0.0.1:0") // accepts connections and never responds
	defer mute.Close()
	up, silent, none := portOf(t, s.Listener), portOf(t, mute), testbed.Port()
	var checks []agent.Target
	var want []string
	for _, c := range []struct {
		check resource.Check
		want  string
	}{
		{resource.Check{Port: up}, "true true "},
		{resource.Check{Port: portOf(t, six)}, "true true "},
		{resource.Check{Port: silent}, "true true "},
		{resource.Check{Port: none}, fmt.Sprintf("false false connection refused on port %d", none)},
		{resource.Check{Port: up, Path: "/up", CaughtUp: "/up"}, "true true "},
		{resource.Check{Port: up, Path: "/up", CaughtUp: "/busy"}, fmt.Sprintf("true false GET /busy on port %d returned 503", up)},
		{resource.Check{Port: up, Path: "/up", CaughtUp: "/slow"}, fmt.Sprintf("true false port %d timed out after 2s", up)},
		{resource.Check{Port: up, Path: "/away"}, fmt.Sprintf("false false GET /away on port %d returned 302", up)},
		{resource.Check{Port: silent, Path: "/up"}, fmt.Sprintf("false false port %d timed out after 2s", silent)},
	} {
		checks, want = append(checks, agent.Target{Check: c.check}), append(want, c.want)
	}
	for i, p := range probeAll(t.Context(), checks) {
		if got := fmt.Sprint(p.Healthy, p.CaughtUp, " "+p.Reason); strings.Replace(got, "  ", " ", 1) != want[i] {
			t.Errorf("%+v: got %s, want %s", checks[i], got, want[i])
		}
		if p.NoAnswer != strings.Contains(want[i], "timed out") {
			t.Errorf("%+v: NoAnswer is %v", checks[i], p.NoAnswer)
		}
	}
}

// The agent reports health once every placement has been probed, and afterwards only on
// change.
func TestLinkHealth(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	var down atomic.Bool
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if down.Load() {
			w.WriteHeader(http.StatusInternalServerError)
		}
	}))
	defer s.Close()
	none := testbed.Port() // a failing check keeps the probe interval short
	up := portOf(t, s.Listener)
	p.declare(b, 1, fmt.Sprintf("resources: []\nchecks: [{id: p1, port: %d, path: /up}, {id: p2, port: %d}]", up, none))
	r := b.start(p)
	output := func() string {
		text := ""
		for _, all := range p.health {
			for _, h := range all {
				text += fmt.Sprintf(" %s=%v/%v", h.ID, h.Healthy, h.CaughtUp)
				if h.Failing {
					text += "/failing"
				}
			}
			text += ";"
		}
		return text
	}
	p.waitUntil("health is reported", func() bool { return output() == "; p1=true/true p2=false/false;" })
	down.Store(true)
	p.waitUntil("the change is reported", func() bool {
		return output() == "; p1=true/true p2=false/false; p1=true/true/failing p2=false/false; p1=false/false p2=false/false;"
	})
	p.mu.Lock()
	if got, want := p.health[3][0].Reason, fmt.Sprintf("GET /up on port %d returned 500", up); got != want {
		t.Errorf("%q, not %q", got, want)
	}
	p.mu.Unlock()
	p.declare(b, 2, `resources: []`)
	p.waitUntil("empty health is reported", func() bool { return strings.HasSuffix(output(), "p2=false/false;;") })
	if code, text := r.stop(); code != 0 {
		t.Errorf("%d %s", code, text)
	}
}

// An agent that has just started has no probe results. It must still send current health
// before its report, or the control plane would trust the previous process's results.
func TestHealthPrecedesFirstReport(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	p.declare(b, 1, fmt.Sprintf("resources: []\nchecks: [{id: p1, port: %d}]", testbed.Port()))
	r := b.start(p)
	var latest []api.PlacementHealth
	p.waitUntil("the apply is reported", func() bool {
		if len(p.health) > 0 {
			latest = p.health[len(p.health)-1]
		}
		return len(p.reports) > 0
	})
	if len(latest) != 1 || latest[0].Healthy || latest[0].Generation != 1 {
		t.Errorf("health at the time of the report: got %+v, want p1 unhealthy at generation 1", latest)
	}
	if code, text := r.stop(); code != 0 {
		t.Errorf("%d %s", code, text)
	}
}

// A monitor without checks or disks sets no timer.
func TestWatchSleeps(t *testing.T) {
	t.Parallel()
	boot, err := bootID()
	if err != nil {
		t.Fatal(err)
	}
	looked := make(chan struct{}, 10)
	machine := idleMachine()
	machine.diskPresence = func([]resource.DataDisk) string { looked <- struct{}{}; return "" }
	w := newMonitor(boot, machine)
	if _, any := w.nextDelay(); any {
		t.Error("an idle monitor set a timer")
	}
	w.setDeclaration(&resource.Declaration{Resources: []resource.Resource{{Disk: &resource.DataDisk{ID: "d"}}}}, resource.Report{})
	if after, any := w.nextDelay(); !any || after < 9*time.Second || len(looked) != 1 {
		t.Errorf("disks polled %d times; next delay %v, %v", len(looked), after, any)
	}
	w.setDeclaration(&resource.Declaration{}, resource.Report{})
	if _, any := w.nextDelay(); any {
		t.Error("it still would")
	}
	if all, ok := w.health(); len(all) != 0 || !ok {
		t.Errorf("%v %v", all, ok)
	}
}

// A disk that disappears or returns triggers a reconcile.
func TestWatchSeesDisks(t *testing.T) {
	t.Parallel()
	boot, err := bootID()
	if err != nil {
		t.Fatal(err)
	}
	there := "here"
	machine := idleMachine()
	machine.diskPresence = func([]resource.DataDisk) string { return there }
	w := newMonitor(boot, machine)
	w.setDeclaration(&resource.Declaration{Resources: []resource.Resource{{Disk: &resource.DataDisk{ID: "d"}}}}, resource.Report{})
	w.probeOnce(context.Background())
	if trigger := w.takeTrigger(); trigger != "" {
		t.Errorf("trigger %s without a change", trigger)
	}
	there = "gone"
	w.probeOnce(context.Background())
	testbed.WaitFor(t, "the main loop to be woken", w.updates.Take)
	if a, b := w.takeTrigger(), w.takeTrigger(); a != agent.TriggerMonitor || b != "" {
		t.Errorf("got triggers %q, then %q", a, b)
	}
	there = "here again" // a new declaration arrives before the next poll
	w.setDeclaration(&resource.Declaration{Resources: []resource.Resource{{Disk: &resource.DataDisk{ID: "d"}}}}, resource.Report{})
	if got := w.lastDiskPresence(); got != there {
		t.Errorf("disk presence is %q, want %q", got, there)
	}
}

// idleMachine returns a machine on which every workload runs, and nothing changes.
func idleMachine() monitoredMachine {
	return monitoredMachine{
		runStates:    func(context.Context, []resource.Ref) map[resource.Ref]agent.RunState { return nil },
		diskPresence: func([]resource.DataDisk) string { return "" },
		address:      func() string { return "192.0.2.1" },
		isUpdated:    func() bool { return false },
	}
}

func TestMonitorRequestsAnApply(t *testing.T) {
	t.Parallel()
	const job = resource.Ref("container:job")
	dead := func(context.Context, []resource.Ref) map[resource.Ref]agent.RunState {
		return map[resource.Ref]agent.RunState{job: {Problem: "container job stopped (exit 1)"}}
	}
	for name, c := range map[string]struct {
		change func(*monitor)
		want   string
	}{
		"nothing changes":      {func(*monitor) {}, ""},
		"a workload dies":      {func(m *monitor) { m.machine.runStates = dead }, agent.TriggerMonitor},
		"an apply stops it":    {func(m *monitor) { m.beginApply(); m.machine.runStates = dead }, ""},
		"the address changes":  {func(m *monitor) { m.machine.address = func() string { return "192.0.2.2" } }, agent.TriggerMonitor},
		"the address is lost":  {func(m *monitor) { m.machine.address = func() string { return "127.0.0.1" } }, ""},
		"the agent is updated": {func(m *monitor) { m.machine.isUpdated = func() bool { return true } }, agent.TriggerMonitor},
	} {
		m := newMonitor("boot", idleMachine())
		d := &resource.Declaration{Generation: 1, Resources: []resource.Resource{{Container: &resource.Container{Name: "job", Image: "job"}}}}
		m.setDeclaration(d, resource.Report{Lines: []resource.Line{{Ref: job, Outcome: resource.OutcomeOK}}})
		c.change(m)
		m.probeOnce(t.Context())
		if got := m.takeTrigger(); got != c.want {
			t.Errorf("%s: got the trigger %q, want %q", name, got, c.want)
		}
	}
}
