package burnjob

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/testbed"
)

// A fakeMachine passes every test, even one that is stopped, as the real tools do.
type fakeMachine struct{ started, loaded atomic.Int32 }

func (m *fakeMachine) Prepare(context.Context) ([]api.Disk, func(), error) {
	m.started.Add(1)
	m.loaded.Add(1)
	return []api.Disk{{Path: "/dev/sda"}, {Serial: "SAN", Remote: true}}, func() { m.loaded.Add(-1) }, nil
}

func (m *fakeMachine) TestMemory(ctx context.Context, d time.Duration) api.BurnInCheck {
	ctxtime.Sleep(ctx, d)
	return api.BurnInCheck{State: api.BurnInPassed}
}

func (m *fakeMachine) TestDisk(ctx context.Context, _ api.Disk, d time.Duration) api.BurnInCheck {
	return m.TestMemory(ctx, d)
}

type fakePlane struct {
	down atomic.Bool
	last atomic.Pointer[api.BurnInReport]
}

func (p *fakePlane) LinkBurnIn(_ context.Context, r api.BurnInReport) error {
	if p.down.Load() {
		return errors.New("connection refused")
	}
	p.last.Store(&r)
	return nil
}

func states(r api.BurnInReport) (text string) {
	for _, c := range r.Checks {
		text += c.Part + " " + string(c.State) + "; "
	}
	return text
}

var order = api.BurnInOrder{ID: "b1", Seconds: 3600}

func TestNodeReportsThroughAnOutage(t *testing.T) {
	for outage, want := range map[time.Duration]string{
		10 * time.Minute: "memory passed; disk/sda passed; disk/SAN skipped; ",
		20 * time.Minute: "memory incomplete; disk/sda incomplete; disk/SAN skipped; ",
	} {
		testbed.Synctest(t, func(t *testing.T) {
			m, p := new(fakeMachine), new(fakePlane)
			r := NewRunner(t.Context(), m, func(string) {})
			defer r.Stop()
			r.Follow(&order, p)
			time.Sleep(30*time.Minute + 30*time.Second)
			if got := p.last.Load(); got.Percent != 50 || got.Done {
				t.Errorf("halfway: %+v", got)
			}
			p.down.Store(true)
			time.Sleep(outage)
			p.down.Store(false)
			r.Follow(nil, p)
			time.Sleep(time.Hour)
			if got := p.last.Load(); !got.Done || states(*got) != want || m.loaded.Load() != 0 {
				t.Errorf("after an outage of %v: %+v", outage, got)
			}
			if r.Follow(&api.BurnInOrder{}, p); r.Current() != "" {
				t.Errorf("after the order to stop, the poll names %s", r.Current())
			}
		})
	}
}

func TestStoppedOrderDoesNotStartAgain(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		m := new(fakeMachine)
		ask := func(r *Runner) (report api.BurnInReport) {
			if err := json.Unmarshal([]byte(r.Answer(setup.TaskEnv(api.BusTask{BurnInOrder: order}))), &report); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			return report
		}
		r := NewRunner(t.Context(), m, func(string) {})
		first := ask(r)
		if r.Stop(); m.loaded.Load() != 0 {
			t.Error("Stop returned before the tests had ended")
		}
		if got := ask(r); !got.Done || strings.Contains(states(got), "passed") || got.Execution != first.Execution ||
			m.started.Load() != 1 {
			t.Errorf("started %d times: %+v", m.started.Load(), got)
		}
		restarted := NewRunner(t.Context(), m, func(string) {})
		defer restarted.Stop()
		if ask(restarted).Execution == first.Execution {
			t.Error("a restart does not change the execution")
		}
	})
}

func TestUnusableDriveIsNoPass(t *testing.T) {
	c := describeDisk([]api.Disk{{Serial: "DEAD", Unusable: "it reports no capacity"}}, 0)
	if c.State != api.BurnInIncomplete || c.Problem != "it reports no capacity" {
		t.Errorf("got %+v", c)
	}
}

func TestVolumesOfOneControllerAreToldApart(t *testing.T) {
	disks := []api.Disk{
		{Path: "/dev/sda", Model: "LOGICAL VOLUME", Serial: "CTRL", WWN: "naa.600508b1001c0001"},
		{Path: "/dev/sdb", Model: "LOGICAL VOLUME", Serial: "CTRL"},
		{Path: "/dev/sdc", Model: "SSD", Serial: "S1"},
		{Path: "/dev/sdd", Model: "SSD", Serial: "S2"},
		{Path: "/dev/sde", Model: "X", Serial: "V1", WWN: "naa.600062b2001c4a702d9f31e8a7c35b01"},
		{Path: "/dev/sdf", Model: "X", Serial: "V2", WWN: "naa.600062b2001c4a702d9f31e8a7c35b02"},
	}
	for i, want := range []string{
		"disk/600508b1001c0001 LOGICAL VOLUME", "disk/sdb LOGICAL VOLUME #2", "disk/S1 SSD", "disk/S2 SSD", "disk/V1 X", "disk/V2 X #2",
	} {
		if c := describeDisk(disks, i); c.Part+" "+c.Kind != want {
			t.Errorf("got %+v, want %s", c, want)
		}
	}
}
