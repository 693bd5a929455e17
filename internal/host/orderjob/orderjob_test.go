package orderjob

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/testbed"
)

// A bubbleClock runs in the time of the test's synctest bubble.
type bubbleClock struct{}

func (bubbleClock) Sleep(ctx context.Context, d time.Duration) error { return ctxtime.Sleep(ctx, d) }

func (bubbleClock) Go(ctx context.Context, run func(context.Context)) (stop func()) {
	go run(ctx)
	return nil // a Runner never stops its goroutine
}

type planeFunc func(api.OrderResult) error

func (f planeFunc) LinkPatch(_ context.Context, r api.OrderResult) error { return f(r) }

func TestRunner(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		runs, results := make(chan api.Order, 10), make(chan api.OrderResult, 10)
		r := NewRunner(t.Context(), bubbleClock{}, func(i api.Order, _ *resource.Declaration) api.OrderResult {
			runs <- i
			return api.OrderResult{}
		}, func() {}, func(string) {})
		down := planeFunc(func(api.OrderResult) error { return errors.New("down") })
		up := planeFunc(func(r api.OrderResult) error { results <- r; return nil })

		install := api.LinkResponse{Patch: &api.Order{ID: "r/1", Stage: api.OrderInstall}}
		r.Start(install, down)
		time.Sleep(time.Minute)
		r.Start(install, down)
		if synctest.Wait(); len(runs) != 1 || r.Patching() != "r/1" {
			t.Fatalf("%d runs, working on %q", len(runs), r.Patching())
		}
		r.Start(api.LinkResponse{}, up)
		if got := <-results; got.ID != "r/1" || got.Error != "" {
			t.Errorf("%+v", got)
		}

		synctest.Wait()
		r.Start(api.LinkResponse{Patch: &api.Order{ID: "r/2", Stage: api.OrderInstall, Versions: map[string]string{"-oDPkg::Pre-Invoke::=sh": "1"}}}, up)
		if got := <-results; !strings.Contains(got.Error, "refused") || len(runs) != 1 {
			t.Errorf("an option in place of a package: %+v", got)
		}
	})
}

func TestInstallationAndAppliesTakeTurns(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		results := make(chan api.OrderResult, 1)
		plane := planeFunc(func(r api.OrderResult) error { results <- r; return nil })
		began, mayEnd := make(chan bool, 1), make(chan bool)
		var r *Runner
		r = NewRunner(t.Context(), bubbleClock{}, func(api.Order, *resource.Declaration) api.OrderResult {
			began <- true
			<-mayEnd
			report, err := r.AwaitApply()
			if err != nil {
				return api.OrderResult{Error: err.Error()}
			}
			return api.OrderResult{Updates: len(report.Lines)}
		}, func() {}, func(string) {})
		turn := func(trigger string, lines ...resource.Line) (isHeld bool) {
			d := new(resource.Declaration)
			r.BeginApply(d, trigger)(resource.Report{Lines: lines}, nil)
			synctest.Wait()
			return d.IsPatching
		}
		job := func(ref resource.Ref) resource.Line {
			return resource.Line{Ref: ref, Outcome: resource.OutcomeUnknown, InProgress: true, JobSince: new(time.Now())}
		}

		turn("declaration", job("package:a"), job("file:/stuck"))
		r.Start(api.LinkResponse{Patch: &api.Order{ID: "r/1", Stage: api.OrderInstall}}, plane)
		if synctest.Wait(); len(began) > 0 {
			t.Fatal("the installation began beside a package's job, want it to wait")
		}
		if isHeld := turn(agent.TriggerJob, job("file:/stuck")); !isHeld || len(began) == 0 {
			t.Fatalf("the turn was held: %v; %d installations began; want true and 1", isHeld, len(began))
		}

		mayEnd <- true
		synctest.Wait()
		turn(agent.TriggerJob, job("file:/stuck"))
		turn(agent.TriggerPatch, job("file:/stuck"), job("service:a.service"))
		if len(results) > 0 {
			t.Fatal("the result was sent before the apply had finished")
		}
		turn(agent.TriggerJob, job("file:/stuck"), resource.Line{Ref: "service:a.service", Outcome: resource.OutcomeFailed})
		if got := <-results; got.Error != "" || got.Updates != 2 {
			t.Errorf("the result is %+v, want the two lines of the last turn", got)
		}
	})
}

func TestOnlyADownloadGivesWayToAnotherRollout(t *testing.T) {
	for _, c := range []struct {
		stage    api.OrderStage
		next     string
		givesWay bool
	}{{api.OrderPrepare, "second", true}, {api.OrderPrepare, "first", false}, {api.OrderInstall, "second", false}} {
		testbed.Synctest(t, func(t *testing.T) {
			plane := planeFunc(func(api.OrderResult) error { return nil })
			contexts := make(chan context.Context, 2)
			var r *Runner
			r = NewRunner(t.Context(), bubbleClock{}, func(api.Order, *resource.Declaration) api.OrderResult {
				contexts <- r.Abandoned()
				<-t.Context().Done()
				return api.OrderResult{}
			}, func() {}, func(string) {})

			r.Start(api.LinkResponse{Patch: &api.Order{ID: "1", Rollout: "first", Stage: c.stage}}, plane)
			abandoned := <-contexts
			r.Start(api.LinkResponse{Patch: &api.Order{ID: "2", Rollout: c.next, Stage: api.OrderPrepare}}, plane)
			if gaveWay := abandoned.Err() != nil; gaveWay != c.givesWay {
				t.Errorf("%+v: it gave way: %v", c, gaveWay)
			}
		})
	}
}
