package nodeclient

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/host/erasejob"
)

type steadyMachine struct{ Machine }

func (steadyMachine) HealthDuringApply(all []api.PlacementHealth) []api.PlacementHealth { return all }

type brokenNetwork struct{}

func (brokenNetwork) RoundTrip(*http.Request) (*http.Response, error) {
	return nil, errors.New("no route to host")
}

// A busyRecorder records whether each poll that it is told of was marked as busy.
type busyRecorder struct {
	NoHooks
	wasBusy []bool
}

func (r *busyRecorder) AfterPoll(_ context.Context, p *Poll) {
	r.wasBusy = append(r.wasBusy, p.Request.Busy)
}

// Subsystems rely on the mark to know that they are called concurrently with the main loop.
func TestFailedUploadDuringApplyIsMarkedBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		recorder := new(busyRecorder)
		c := &Client{ctx: t.Context(), config: Config{
			Clock: NewSystemClock("boot"), Machine: steadyMachine{}, Subsystems: []Subsystem{recorder},
			Contact: new(Contact), Standing: new(erasejob.Standing),
		}}
		c.certClient, c.isCertified = client.NewWithTransport("https://control.test", "", brokenNetwork{}), true
		c.certClient.Pause = func(context.Context, time.Duration) {}
		c.documents.health = []api.PlacementHealth{{ID: "web"}}
		c.uploads.forget(api.HealthDocument)

		stop := c.sendVerdicts()
		time.Sleep(busyHealthInterval)
		synctest.Wait()
		stop()
		if err := c.sendHealth(t.Context(), c.documents.health); err == nil {
			t.Fatal("the upload succeeded without a network")
		}
		if want := []bool{true, false}; !slices.Equal(recorder.wasBusy, want) {
			t.Errorf("the failures during and after the apply were marked busy: %v, want %v", recorder.wasBusy, want)
		}
	})
}
