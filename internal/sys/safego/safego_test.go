package safego

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func writeToNilMap() {
	var m map[string]int
	m["key"] = 1 //lint:ignore SA5000 The test needs a panic of the runtime.
}

func TestPanicsAreLoggedAndCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var text strings.Builder
		log, panics, loggedAt = slog.New(slog.NewTextHandler(&text, nil)), Panics{}, map[string]time.Time{}
		var group sync.WaitGroup
		Go(&group, writeToNilMap)
		group.Wait()
		Go(nil, writeToNilMap)
		After(time.Second, writeToNilMap)
		ctx, cancel := context.WithCancel(t.Context())
		OnDone(ctx, writeToNilMap)
		cancel()
		time.Sleep(time.Minute)
		synctest.Wait()
		if p := Recovered(); p.Count != 4 || p.Function != "safego.writeToNilMap" {
			t.Errorf("recovered %+v", p)
		}
		if strings.Count(text.String(), "recovered from a panic") != 1 || !strings.Contains(text.String(), "safego_test.go") {
			t.Errorf("want one line with the stack, got %s", text.String())
		}
		err := Call(func() error { panic("hunter2") })
		if err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("Call returned %v", err)
		}
	})
}
