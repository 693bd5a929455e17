package store_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/testbed"
)

// Concurrent callers share a commit but get their own results. The writes of a failed
// job are rolled back, and no others.
func TestFailedJobDoesNotAffectBatch(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		entry := func(name string, refused error) func(*store.Tx) error {
			return func(x *store.Tx) error {
				if _, err := x.Audit(name, "group/test", db.Detail{}); err != nil {
					return err
				}
				return refused
			}
		}
		rejection := api.Problemf(api.CodeConflict, "this job is rejected")
		jobs := []struct {
			run  func(*store.Tx) error
			want error
		}{
			{entry("first", nil), nil},
			{func(*store.Tx) error { return rejection }, rejection}, // fails before writing
			{entry("second", rejection), rejection},
			{func(*store.Tx) error { panic("a mistake") }, errors.New("")},
			{entry("third", nil), nil},
		}
		before, err := s.Head(ctx)
		if err != nil {
			t.Fatal(err)
		}
		// Block the writer until all jobs are queued.
		busy, free := make(chan struct{}), make(chan struct{})
		all := []chan error{make(chan error, 1)}
		go func() {
			all[0] <- s.Write(ctx, "blocking the writer", StartTime, Ada, func(x *store.Tx) error {
				if _, err := x.Audit("zeroth", "group/test", db.Detail{}); err != nil {
					return err
				}
				close(busy)
				<-free
				return nil
			})
		}()
		<-busy
		for i, j := range jobs {
			done := make(chan error, 1)
			all = append(all, done)
			go func() { done <- s.Write(ctx, fmt.Sprint("job ", i), StartTime, Ada, j.run) }()
			testbed.WaitFor(t, "the write to be queued", func() bool { return s.QueuedWrites() > i })
		}
		close(free)
		if err := <-all[0]; err != nil {
			t.Fatal(err)
		}
		for i, j := range jobs {
			if err := <-all[i+1]; (err == nil) != (j.want == nil) || j.want == rejection && !errors.Is(err, rejection) {
				t.Errorf("job %d: %v", i, err)
			}
		}
		entries, err := api.All(ctx, s.Audit, api.AuditFilter{Paging: api.AfterSeq(before)})
		if err != nil {
			t.Fatal(err)
		}
		var kept []string
		for _, e := range entries {
			kept = append(kept, e.Action)
		}
		if want := []string{"zeroth", "first", "third"}; !slices.Equal(kept, want) {
			t.Errorf("committed %q, want %q", kept, want)
		}
		if v, err := s.VerifyAudit(ctx); err != nil || !v.OK {
			t.Errorf("%+v, %v", v, err)
		}
	})
}
