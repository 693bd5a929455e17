package lifecycle

import (
	"cmp"
	"maps"
	"os"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

func TestMain(m *testing.M) {
	testbed.Tune()
	os.Exit(m.Run())
}

// TestInvariants checks the invariants in every reachable state. Each violation is
// reported with its shortest trace. A plain "go test" stops at one boot record or disk.
func TestInvariants(t *testing.T) {
	t.Parallel()
	start := time.Now()
	models := oneMemberModels()
	if testbed.Thorough() {
		models = allModels()
	}
	c := check(table, models, false)
	n := 0
	promise := func(name string) {
		n++
		t.Run(name, func(t *testing.T) {
			for _, k := range c.violations {
				if k.message == name {
					t.Error(k.trace)
				}
			}
		})
		c.violations = slices.DeleteFunc(c.violations, func(k violation) bool { return k.message == name })
	}
	for _, p := range invariants.never {
		promise(p.name)
	}
	for _, p := range slices.Concat(invariants.step, invariants.possible) {
		promise(p.name)
	}
	for _, p := range invariants.always {
		promise(p.name)
	}
	t.Run("no stuck states and no missing, unused or ambiguous rows", func(t *testing.T) {
		for _, k := range c.violations {
			t.Errorf("%s: %s", k.message, k.trace)
		}
	})
	for _, s := range c.sizes {
		t.Log(s)
	}
	t.Logf("%d states, %d steps; %d invariants, %d postconditions, %d exits; %v",
		c.states, c.steps, n, len(postconditions), len(mustEnd), time.Since(start).Round(time.Millisecond))
}

// TestInvariantsCatchMutants checks that the checker detects every small mutation of
// the table.
func TestInvariantsCatchMutants(t *testing.T) {
	t.Parallel()
	checked := map[string]bool{} // the scopes share models
	for _, w := range slices.Concat(smallModels(perMachine), smallModels(perRecord), smallModels(perDisk)) {
		if checked[w.name] {
			continue
		}
		checked[w.name] = true
		if c := check(table, []model{w}, false); len(c.violations) > 0 {
			t.Fatal("the unmodified table fails in a small model:", c.violations)
		}
	}
	start := time.Now()
	type result struct {
		mutants, whole int
		unnoticed      []string
	}
	var lock sync.Mutex
	results := map[string]*result{}
	work := make(chan mutant)
	var wg sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		wg.Go(func() {
			for m := range work {
				noticed, whole := detectMutant(m)
				lock.Lock()
				r := results[m.kind]
				if r == nil {
					r = &result{}
					results[m.kind] = r
				}
				r.mutants++
				if whole {
					r.whole++
				}
				if !noticed {
					r.unnoticed = append(r.unnoticed, m.what)
				}
				lock.Unlock()
			}
		})
	}
	every, n := 32, 0 // only the full suite tries every mutant
	if testbed.Full() {
		every = 1
	} else if testbed.Thorough() {
		every = 8
	}
	mutants(func(m mutant) {
		if n++; n%every == 0 {
			work <- m
		}
	})
	close(work)
	wg.Wait()
	var all result
	for _, kind := range slices.SortedFunc(maps.Keys(results), cmp.Compare) {
		r := results[kind]
		t.Run(kind, func(t *testing.T) {
			for _, what := range r.unnoticed {
				t.Error("mutant survived:", what)
			}
			t.Logf("%d mutants, %d survived", r.mutants, len(r.unnoticed))
		})
		all.mutants, all.whole, all.unnoticed = all.mutants+r.mutants, all.whole+r.whole, append(all.unnoticed, r.unnoticed...)
	}
	t.Logf("%d mutants, %d survived; %d needed the full check; %v",
		all.mutants, len(all.unnoticed), all.whole, time.Since(start).Round(time.Millisecond))
}

// detectMutant reports whether the checker detects a mutant, and whether that took the
// full check.
func detectMutant(m mutant) (noticed, whole bool) {
	r := compileRules(m.events, m.rows)
	for _, w := range smallModels(m.scope) {
		if len(check(r, []model{w}, true).violations) > 0 {
			return true, false
		}
	}
	return len(check(r, allModels(), false).violations) > 0, true
}
