package workloads_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
)

func motdRollout(id string, from, to int64, state api.RolloutState) api.Rollout {
	return api.Rollout{ID: id, Kind: api.RolloutModule, State: state, Module: "motd",
		From: api.Revision{Version: from}, To: api.Revision{Version: to}, StartedAt: StartTime, ProgressAt: StartTime, Total: 3}
}

// addMotdVersions adds n versions of the module motd. The last is the desired one.
func addMotdVersions(t testing.TB, s *Fixture, n int) {
	t.Helper()
	for i := range n {
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(t.Context(), api.AddModuleRequest{Module: MotdModule(fmt.Sprint("text ", i))}))
	}
}

// blueprintWithRollouts returns a child of the target that has only the given rollouts.
func blueprintWithRollouts(t testing.TB, s *Fixture, all ...api.Rollout) *api.Blueprint {
	t.Helper()
	target, parent, err := s.Planning.LoadTarget(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	b := ChildBlueprint(parent, fmt.Sprint("b", target.Number+1), nil)
	b.Rollouts = all
	return b
}

func planRollouts(t testing.TB, s *Fixture, all ...api.Rollout) {
	t.Helper()
	s.MustSetTarget(t, blueprintWithRollouts(t, s, all...))
}

func wantRollouts(t testing.TB, s *Fixture, f api.RolloutFilter, want ...string) {
	t.Helper()
	var got []string
	for _, r := range Must[api.Page[api.Rollout]](t)(s.Planning.Rollouts(t.Context(), f)).Items {
		got = append(got, r.ID+" "+string(r.State))
	}
	if !slices.Equal(got, want) {
		t.Errorf("rollouts %+v: %q, want %q", f, got, want)
	}
}

// wantRolloutAudit compares a rollout's audit entries, as "ACTION" or "ACTION: REASON".
func wantRolloutAudit(t testing.TB, s *Fixture, id string, want ...string) {
	t.Helper()
	var got []string
	for _, e := range Must[[]api.AuditEntry](t)(api.All(t.Context(), s.Audit, api.AuditFilter{Subject: "rollout/" + id})) {
		var d struct{ Reason string }
		if err := json.Unmarshal(e.Detail, &d); err != nil {
			t.Fatal(err)
		}
		got = append(got, strings.TrimSuffix(e.Action+": "+d.Reason, ": "))
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("audit entries of rollout %s (-want +got):\n%s", id, diff)
	}
}

func wantDesiredMotd(t testing.TB, s *Fixture, want int64) {
	t.Helper()
	if v := Must[[]api.ModuleVersion](t)(api.All(t.Context(), s.Planning.Modules, api.ModuleFilter{}))[0]; !v.Desired || v.Version != want {
		t.Errorf("module: %+v, want version %d to be desired", v, want)
	}
}

func TestRolloutHistoryFollowsTheTarget(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		addMotdVersions(t, s, 3)
		reboot := api.Rollout{ID: "reboot", Kind: api.RolloutReboot, State: api.RolloutProgressing}
		planRollouts(t, s, motdRollout("r1", 0, 1, api.RolloutCompleted))
		r2 := motdRollout("r2", 1, 2, api.RolloutProgressing)
		planRollouts(t, s, r2, reboot)
		r2.Started = 1
		planRollouts(t, s, r2, reboot)
		if diff := cmp.Diff(r2, Must[api.Rollout](t)(s.Planning.LoadRollout(t.Context(), "motd"))); diff != "" {
			t.Errorf("latest rollout (-want +got):\n%s", diff)
		}
		r2.State, r2.Reason = api.RolloutHalted, "it crashed"
		planRollouts(t, s, r2, reboot)
		planRollouts(t, s, motdRollout("r3", 1, 3, api.RolloutProgressing), reboot)

		wantRollouts(t, s, api.RolloutFilter{}, "r3 progressing", "reboot progressing", "r2 superseded", "r1 completed")
		wantRollouts(t, s, api.RolloutFilter{Active: true}, "r3 progressing", "reboot progressing")
		wantRollouts(t, s, api.RolloutFilter{Module: "motd", Paging: api.Paging{Limit: 2}}, "r3 progressing", "r2 superseded")
		wantRollouts(t, s, api.RolloutFilter{Module: "motd", Active: true}, "r3 progressing")
		wantRolloutAudit(t, s, "r1", "rollout_started", "rollout_completed")
		wantRolloutAudit(t, s, "r2", "rollout_started", "rollout_halted: it crashed", "rollout_superseded: it crashed")
		for _, ref := range []string{"web", ""} {
			_, err := s.Planning.LoadRollout(t.Context(), ref)
			WantCode(t, err, api.CodeNotFound)
		}

		for i := range store.MaxRolloutHistory {
			planRollouts(t, s, motdRollout(fmt.Sprint("later", i), 1, 3, api.RolloutCompleted), reboot)
		}
		kept := Must[[]api.Rollout](t)(api.All(t.Context(), s.Planning.Rollouts, api.RolloutFilter{}))
		if n := store.MaxRolloutHistory; len(kept) != n+1 || kept[n-1].ID != "later0" || kept[n].ID != "reboot" {
			t.Errorf("kept %+v, want the newest %d of motd and the reboot", kept, n)
		}
		planRollouts(t, s, motdRollout("0123456789-a", 1, 3, api.RolloutCompleted))
		planRollouts(t, s, motdRollout("0123456780-b", 1, 3, api.RolloutCompleted))
		if r := Must[api.Rollout](t)(s.Planning.LoadRollout(t.Context(), "0123456789")); r.ID != "0123456789-a" {
			t.Errorf("by prefix: %+v", r)
		}
		_, err := s.Planning.LoadRollout(t.Context(), "012345678")
		WantCode(t, err, api.CodeInvalid)
		CheckStore(t, s)
	})
}

func TestRebootsDoNotEvictAnUpgrade(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		upgrade := api.Rollout{ID: "upgrade", Kind: api.RolloutReboot, State: api.RolloutCompleted}
		for i := range store.MaxRolloutHistory + 2 {
			planRollouts(t, s, upgrade, api.Rollout{ID: fmt.Sprint("reboot", i), Kind: api.RolloutReboot, State: api.RolloutCompleted})
		}
		Must[api.Rollout](t)(s.Planning.LoadRollout(t.Context(), "upgrade"))
		WantCode(t, ErrorOf(s.Planning.LoadRollout(t.Context(), "reboot0")), api.CodeNotFound)
	})
}

func TestPauseAndResumeRollout(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, later := t.Context(), StartTime.Add(time.Hour)
		addMotdVersions(t, s, 2)
		r := motdRollout("r2", 1, 2, api.RolloutProgressing)
		planRollouts(t, s, r)
		stale := blueprintWithRollouts(t, s, r)
		for range 2 {
			if got := Must[api.Rollout](t)(s.Planning.SavePause(ctx, StartTime, Ada, "motd", api.RolloutRequest{Reason: "lunch"})); got.State != api.RolloutPaused {
				t.Fatalf("%+v", got)
			}
		}
		if target, b, err := s.Planning.LoadTarget(ctx); err != nil || target.Number != 2 || b.Rollouts[0].State != api.RolloutPaused || len(b.Modules) != 1 {
			t.Fatalf("after two pauses: %+v %+v %v", target, b, err)
		}
		_, err := s.Planning.AdvanceTarget(ctx, StartTime, api.SystemCaller, stale, api.PlanReport{}, time.Time{})
		WantCode(t, err, api.CodeConflict) // a plan from before the pause must not undo it

		Must[api.BlueprintTarget](t)(s.At(StartTime, Ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: "an incident"}))
		r.ProgressAt, r.ResumedAt = later, later
		if diff := cmp.Diff(r, Must[api.Rollout](t)(s.Planning.SaveResume(ctx, later, Ada, "r2", api.ResumeRolloutRequest{}))); diff != "" {
			t.Errorf("resumed (-want +got):\n%s", diff)
		}
		_, err = s.Planning.SaveResume(ctx, later, Ada, "r2", api.ResumeRolloutRequest{Force: true})
		WantCode(t, err, api.CodeInvalid)
		if got := Must[api.Rollout](t)(s.Planning.SaveResume(ctx, later, Ada, "r2", api.ResumeRolloutRequest{Force: true, Reason: "outage"})); !got.Forced {
			t.Errorf("not forced: %+v", got)
		}
		Must[api.Rollout](t)(s.Planning.SavePause(ctx, later, Ada, "r2", api.RolloutRequest{}))
		if got := Must[api.Rollout](t)(s.Planning.SaveResume(ctx, later, Ada, "r2", api.ResumeRolloutRequest{})); got.Forced {
			t.Errorf("an ordinary resume kept the override: %+v", got)
		}
		wantRolloutAudit(t, s, "r2", "rollout_started", "rollout_paused: paused by operator:ada: lunch", "rollout_progressing",
			"rollout_forced: the rollout of motd version 2 was forced by operator:ada: outage", "rollout_paused: paused by operator:ada", "rollout_progressing")
		CheckStore(t, s)
	})
}

func TestUndoRollout(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		addMotdVersions(t, s, 2)
		refused := func(ref, want string) {
			t.Helper()
			head := Must[int64](t)(s.Head(ctx))
			if _, err := s.Planning.SaveUndo(ctx, StartTime, Ada, ref, api.RolloutRequest{}); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), want) {
				t.Errorf("undo %s: %v, want a conflict that mentions %q", ref, err, want)
			}
			if Must[int64](t)(s.Head(ctx)) != head {
				t.Errorf("the refused undo of %s changed something", ref)
			}
		}
		planRollouts(t, s, motdRollout("first", 0, 2, api.RolloutHalted))
		refused("motd", "muster module rm motd")
		secret := motdRollout("secret", 2, 2, api.RolloutCompleted)
		secret.To.Secrets = map[string]int64{"key": Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: "a secret"})).Version}
		planRollouts(t, s, secret)
		refused("motd", "muster secret set")
		refused("first", "ended in state superseded")
		planRollouts(t, s, motdRollout("back", 2, 2, api.RolloutProgressing))
		refused("motd", "already returns to the last good version")
		refused("secret", "only the latest rollout")
		planRollouts(t, s, motdRollout("outdated", 2, 1, api.RolloutProgressing))
		refused("motd", "no longer desired")

		planRollouts(t, s, motdRollout("r2", 1, 2, api.RolloutCompleted))
		Must[api.Rollout](t)(s.Planning.SaveUndo(ctx, StartTime, Ada, "motd", api.RolloutRequest{Reason: "too slow"}))
		wantDesiredMotd(t, s, 1)
		// A repeated request must not revert a later choice.
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).SetDesiredVersion(ctx, "motd", 2))
		Must[api.Rollout](t)(s.Planning.SaveUndo(ctx, StartTime, Ada, "r2", api.RolloutRequest{}))
		wantDesiredMotd(t, s, 2)
		wantRolloutAudit(t, s, "r2", "rollout_started", "rollout_completed", "rollout_rolled_back: undone by operator:ada: too slow")
		CheckStore(t, s)
	})
}

func TestAutomaticRollback(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		addMotdVersions(t, s, 3)
		planRollouts(t, s, motdRollout("r2", 1, 2, api.RolloutProgressing))
		planRollouts(t, s, motdRollout("r2", 1, 2, api.RolloutRolledBack))
		wantDesiredMotd(t, s, 3) // the operator's correction wins
		planRollouts(t, s, motdRollout("r3", 1, 3, api.RolloutProgressing))
		planRollouts(t, s, motdRollout("r3", 1, 3, api.RolloutRolledBack))
		wantDesiredMotd(t, s, 1)

		// Version 4 can no longer be selected, because its dependency now depends on it.
		m := MotdModule("after other")
		m.After = []string{"other"}
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m}))
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: MotdModule("alone")}))
		m.Name, m.After = "other", []string{"motd"}
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m}))
		r := motdRollout("r5", 4, 5, api.RolloutProgressing)
		planRollouts(t, s, r)
		r.State, r.Reason = api.RolloutRolledBack, "it crashed"
		planRollouts(t, s, r)
		wantDesiredMotd(t, s, 5)
		got := Must[api.Rollout](t)(s.Planning.LoadRollout(ctx, "motd"))
		if got.State != api.RolloutHalted || !strings.HasPrefix(got.Reason, "it crashed; cannot return module motd to version 4") || !strings.Contains(got.Reason, "dependency cycle") {
			t.Errorf("an impossible rollback: %+v", got)
		}
		_, err := s.Planning.SaveUndo(ctx, StartTime, Ada, "motd", api.RolloutRequest{})
		WantCode(t, err, api.CodeConflict)
		CheckStore(t, s)
	})
}

func TestSelectingAVersionAcknowledgesARollback(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, revoked := t.Context(), []resource.Access{{User: "ops"}}
		addMotdVersions(t, s, 2)
		back := motdRollout("back", 1, 1, api.RolloutCompleted)
		back.RollbackOf, back.Undone = "r2", &api.UndoneVersion{Version: 2, Unaccepted: true, Reason: "it crashed", RevokedKeys: revoked}
		use := func() {
			t.Helper()
			Must[api.ModuleVersion](t)(s.At(StartTime, Ada).SetDesiredVersion(ctx, "motd", 1))
		}
		use() // as the rollback would
		planRollouts(t, s, back)
		use()
		back.Acknowledged, back.Undone = true, &api.UndoneVersion{Version: 2, RevokedKeys: revoked}
		if diff := cmp.Diff(back, Must[api.Rollout](t)(s.Planning.LoadRollout(ctx, "motd"))); diff != "" {
			t.Errorf("the rollback (-want +got):\n%s", diff)
		}
		CheckStore(t, s)
	})
}

// Concurrent operators must not lose each other's changes, even before the first plan.
func TestConcurrentRolloutChanges(t *testing.T) {
	ForEachEngineWithReplicas(t, func(t *testing.T, s *Fixture) {
		ctx, both := t.Context(), []*Fixture{s, s.OtherReplica(t)}
		const n = 6
		run := func(f func(s *Fixture, id string) error) {
			t.Helper()
			for _, err := range RunConcurrently(n, func(i int) error { return f(both[i%2], fmt.Sprint("reboot", i)) }) {
				if err != nil {
					t.Fatal(err)
				}
			}
		}
		run(func(s *Fixture, id string) error {
			return s.Planning.ChangeRollouts(ctx, StartTime, Ada, nil, func(_ *store.Tx, b *api.Blueprint) error {
				b.Rollouts = append(b.Rollouts, api.Rollout{ID: id, Kind: api.RolloutReboot, State: api.RolloutProgressing})
				return nil
			})
		})
		run(func(s *Fixture, id string) error {
			_, err := s.Planning.SavePause(ctx, StartTime, Ada, id, api.RolloutRequest{})
			return err
		})
		target, b, err := s.Planning.LoadTarget(ctx)
		if err != nil || target.Number != 2*n || len(b.Rollouts) != n || slices.ContainsFunc(b.Rollouts, func(r api.Rollout) bool { return r.State != api.RolloutPaused }) {
			t.Fatalf("%+v %+v %v", target, b, err)
		}

		addMotdVersions(t, s, 2)
		planRollouts(t, s, motdRollout("r2", 1, 2, api.RolloutHalted))
		run(func(s *Fixture, _ string) error {
			_, err := s.Planning.SaveUndo(ctx, StartTime, Ada, "r2", api.RolloutRequest{})
			return err
		})
		wantDesiredMotd(t, s, 1)
		wantRolloutAudit(t, s, "r2", "rollout_started", "rollout_halted", "rollout_rolled_back: undone by operator:ada")
		CheckStore(t, s)
	})
}

func TestRollbackOfARebootIsListedBrieflyAndPrefetched(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		previous := api.ImageRef{Name: "previous", Digest: "sha256:01"}
		r := api.Rollout{ID: "back", Kind: api.RolloutReboot, State: api.RolloutProgressing, Total: 2, Deferred: []string{"n2"},
			Nodes: []api.RolloutNode{{ID: "n1", Step: api.RebootPending, Image: previous}, {ID: "n2", Step: api.RebootPending, Image: previous}}}
		planRollouts(t, s, r)
		if diff := cmp.Diff(r, Must[api.Rollout](t)(s.Planning.LoadRollout(t.Context(), r.ID))); diff != "" {
			t.Errorf("rollout (-want +got):\n%s", diff)
		}
		r.Nodes, r.Deferred = nil, nil
		if diff := cmp.Diff([]api.Rollout{r}, Must[[]api.Rollout](t)(api.All(t.Context(), s.Planning.Rollouts, api.RolloutFilter{}))); diff != "" {
			t.Errorf("list (-want +got):\n%s", diff)
		}
		if got := Must[api.BooterFeed](t)(s.Netboot.BooterFeed(t.Context(), BooterCaller, 0)).Prefetch; !slices.Equal(got, []api.ImageRef{previous}) {
			t.Errorf("booters prefetch %v, want only %v", got, previous)
		}
	})
}

// A key may stop a rollout that changes images, but only an admin may continue or reverse it.
func TestKeyCannotSteerImageRollouts(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, key, image := t.Context(), api.Caller{KeyID: "k", Scope: api.ScopeFull}, api.ImageRef{Name: "i", Digest: "sha256:1"}
		for _, c := range []struct {
			rollout  api.Rollout
			reserved bool
		}{
			{api.Rollout{ID: "reboot", Nodes: []api.RolloutNode{{ID: "n1", Step: api.RebootPending}}}, false},
			{api.Rollout{ID: "upgrade", Image: image, Nodes: []api.RolloutNode{{ID: "n2", Step: api.RebootPending, Image: image}}}, true},
			{api.Rollout{ID: "rollback", RollbackOf: "upgrade", Nodes: []api.RolloutNode{{ID: "n2", Step: api.RebootPending, Image: image}}}, true},
		} {
			r := c.rollout
			r.Kind, r.State, r.StartedAt, r.ProgressAt, r.Total = api.RolloutReboot, api.RolloutProgressing, StartTime, StartTime, 1
			if err := s.Planning.ChangeRollouts(ctx, StartTime, Ada, nil, func(_ *store.Tx, b *api.Blueprint) error {
				b.Rollouts, b.Reason = append(b.Rollouts, r), "test"
				return nil
			}); err != nil {
				t.Fatal(err)
			}
			Must[api.Rollout](t)(s.Planning.SavePause(ctx, StartTime, key, r.ID, api.RolloutRequest{}))
			_, resumed := s.Planning.SaveResume(ctx, StartTime, key, r.ID, api.ResumeRolloutRequest{})
			_, undone := s.Planning.SaveUndo(ctx, StartTime, key, r.ID, api.RolloutRequest{})
			for _, err := range []error{resumed, undone} {
				if c.reserved && !api.IsCode(err, api.CodeForbidden) || !c.reserved && err != nil {
					t.Errorf("%s: %v", r.ID, err)
				}
			}
			if c.reserved {
				Must[api.Rollout](t)(s.Planning.SaveResume(ctx, StartTime, Ada, r.ID, api.ResumeRolloutRequest{}))
				Must[api.Rollout](t)(s.Planning.SaveUndo(ctx, StartTime, Ada, r.ID, api.RolloutRequest{}))
			}
		}
	})
}
