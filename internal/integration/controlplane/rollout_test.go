package controlplane_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
)

// addApp adds version n of a module whose file is named after the version, so that
// namesRunning("app/N") finds the nodes that run it. It uses the API, because a control
// plane on SQLite does not expect another writer.
func (f *workerFleet) addApp(n int) {
	f.Helper()
	m, err := module.Parse("app", fmt.Appendf(nil, `{"module": "app", "version": %d, "place": {"replicas": 3, "minimum": 2}, "resources": [{"file": {"path": "/app/%[1]d/conf", "content": "x"}}]}`, n))
	f.ok(err)
	_, err = f.admin().AddModule(f.Context(), api.AddModuleRequest{Module: m})
	f.ok(err)
}

// newAppFleet returns three workers that have completed the rollout of version 1.
func newAppFleet(p *Server) (f *workerFleet, setURL func()) {
	f = newWorkers(p)
	var url atomic.Pointer[string]
	setURL = func() { url.Store(new(p.Control.URL())) }
	setURL()
	f.urls = func() []string { return []string{*url.Load()} }
	for range 3 {
		f.add(nil)
	}
	f.addApp(1)
	f.waitForRollout(1, api.RolloutCompleted)
	return f, setURL
}

// waitForRollout waits until the app's latest rollout is of the given version and in the
// given state.
func (f *workerFleet) waitForRollout(version int64, state api.RolloutState) (d api.RolloutDetail) {
	f.Helper()
	f.waitFor(fmt.Sprintf("the rollout of version %d is %s", version, state), func() bool {
		var err error
		if d, err = f.admin().Rollout(f.Context(), "app"); !api.IsCode(err, api.CodeNotFound) {
			f.ok(err)
		}
		return d.To.Version == version && d.State == state
	})
	return d
}

// holdApplies blocks every worker's next apply until release is called.
func (f *workerFleet) holdApplies() (release func()) {
	gate := make(chan struct{})
	for _, w := range f.all {
		w.slow.Store(&gate)
	}
	return func() { close(gate) }
}

func TestRolloutSurvivesRestart(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		f, setURL := newAppFleet(p)
		restart := func() {
			p.OK(p.Control.Close())
			p.Start()
			p.Login()
			setURL()
		}
		release := f.holdApplies()
		f.addApp(2)
		f.waitFor("the canary is updated", func() bool { return f.waitForRollout(2, api.RolloutProgressing).Started == 1 })
		restart()
		paused := MustCall(p, func(ctx context.Context) (api.Rollout, error) {
			return p.Admin.PauseRollout(ctx, "app", api.RolloutRequest{})
		})
		restart()
		release()
		f.waitFor("the canary is verified", func() bool { return f.waitForRollout(2, api.RolloutPaused).Verified == 1 })
		p.OK(p.Control.Planning.RunPlanner(p.Context()))
		if d := f.waitForRollout(2, api.RolloutPaused); d.Started != 1 || len(d.Next) > 0 || len(d.Waits) != 2 || !strings.Contains(d.Waits[0].Text, "paused") {
			p.Errorf("a paused rollout: %+v", d)
		}
		MustCall(p, func(ctx context.Context) (api.Rollout, error) {
			return p.Admin.ResumeRollout(ctx, "app", api.ResumeRolloutRequest{})
		})
		if d := f.waitForRollout(2, api.RolloutCompleted); d.ID != paused.ID || d.Verified != 3 || f.namesRunning("app/2") != "w1 w2 w3" {
			p.Errorf("after the restarts: %+v, running on %q; want rollout %s on all nodes", d, f.namesRunning("app/2"), paused.ID)
		}
	})
}

func TestFailedVersionIsRolledBack(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		f, _ := newAppFleet(p)
		fewest := 3
		f.mu.Lock()
		for _, w := range f.all {
			w.wrong[resource.NewRef(resource.KindFile, "/app/2/conf")] = "disk full"
		}
		f.check = func() { fewest = min(fewest, len(f.workersRunning("app"))) }
		f.mu.Unlock()
		f.addApp(2)
		var back api.RolloutDetail
		f.waitFor("version 1 is restored", func() bool {
			back = f.waitForRollout(1, api.RolloutCompleted)
			return back.RollbackOf != ""
		})
		failed := MustCall(p, func(ctx context.Context) (api.RolloutDetail, error) { return p.Admin.Rollout(ctx, back.RollbackOf) })
		if failed.State != api.RolloutRolledBack || failed.Started != 1 || !strings.Contains(failed.Reason, "disk full") {
			p.Errorf("the failed rollout: %+v", failed)
		}
		if v := MustList(p, p.Admin.Modules)[0]; !v.Desired || v.Version != 1 || f.namesRunning("app/1") != "w1 w2 w3" {
			p.Errorf("after the rollback: %+v, running on %q", v, f.namesRunning("app/1"))
		}
		f.mu.Lock()
		defer f.mu.Unlock()
		if fewest != 2 {
			p.Errorf("as few as %d replicas ran, want 2", fewest)
		}
	})
}

// Two operators pause and undo a rollout at once while the planner advances it. In
// either order, the undo takes effect exactly once.
func TestTwoOperatorsControlOneRollout(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		f, _ := newAppFleet(p)
		operators := []*client.Client{p.Admin, p.Full}
		if p.StoreURL != "" {
			operators[1] = p.Replica().Admin
		}
		release := f.holdApplies()
		f.addApp(2)
		id := f.waitForRollout(2, api.RolloutProgressing).ID
		release()
		var all sync.WaitGroup
		for _, c := range operators {
			all.Go(func() {
				if _, err := c.PauseRollout(p.Context(), id, api.RolloutRequest{}); err != nil && !api.IsCode(err, api.CodeConflict) {
					p.Error(err)
				}
				if _, err := c.UndoRollout(p.Context(), id, api.RolloutRequest{}); err != nil {
					p.Error(err)
				}
			})
		}
		all.Wait()
		if d := f.waitForRollout(1, api.RolloutCompleted); d.RollbackOf != id || f.namesRunning("app/1") != "w1 w2 w3" {
			p.Errorf("%+v, running on %q", d, f.namesRunning("app/1"))
		}
		entries := MustCall(p, func(ctx context.Context) ([]api.AuditEntry, error) {
			return api.All(ctx, p.Admin.Audit, api.AuditFilter{Subject: "rollout/" + id})
		})
		if undone := slices.DeleteFunc(entries, func(e api.AuditEntry) bool { return e.Action != "rollout_rolled_back" }); len(undone) != 1 {
			p.Errorf("the rollout was undone %d times", len(undone))
		}
	})
}

// The planning loop pauses between plans, so most of these requests arrive before it has
// seen the change.
func TestModuleNameSelectsNewestChange(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		f, _ := newAppFleet(p)
		defer f.holdApplies()()
		ctx, version := p.Context(), 1
		for range 2 {
			for verb, request := range map[string]func() (api.Rollout, error){
				"status": func() (api.Rollout, error) { d, err := p.Admin.Rollout(ctx, "app"); return d.Rollout, err },
				"pause":  func() (api.Rollout, error) { return p.Admin.PauseRollout(ctx, "app", api.RolloutRequest{}) },
				"resume": func() (api.Rollout, error) { return p.Admin.ResumeRollout(ctx, "app", api.ResumeRolloutRequest{}) },
				"undo": func() (api.Rollout, error) {
					if _, err := p.Admin.UndoRollout(api.WithDryRun(ctx), "app", api.RolloutRequest{}); !errors.Is(err, api.ErrDryRun) {
						return api.Rollout{}, fmt.Errorf("dry run: %v", err)
					}
					return p.Admin.UndoRollout(ctx, "app", api.RolloutRequest{})
				},
			} {
				version++
				f.addApp(version)
				if r, err := request(); err != nil || r.ID == "" || r.To.Version != int64(version) {
					p.Fatalf("%s after adding version %d: %+v, %v", verb, version, r, err)
				}
			}
		}

		_, err := p.Admin.SetPlanning(ctx, api.PlanningChange{Reason: "maintenance"})
		p.OK(err)
		f.addApp(99)
		if d, err := p.Admin.Rollout(ctx, "app"); err != nil || d.ID != "" || d.To.Version != 99 || d.Stopped == "" {
			p.Errorf("while planning is stopped: %+v, %v", d, err)
		}
		_, err = p.Admin.PauseRollout(ctx, "app", api.RolloutRequest{})
		if c := p.WantProblem(err, api.CodeConflict); !strings.Contains(c.Detail, "version 99: it has not started") {
			p.Errorf("unexpected error: %v", c)
		}
	})
}
