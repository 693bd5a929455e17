package lifecycle

import (
	"cmp"
	"maps"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"testing"
	"time"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(800) // the checker makes many short-lived states
	os.Exit(m.Run())
}

// TestInvariants explores every state that the rows can lead to and wants every
// promise kept. A complaint comes with the shortest story that leads to it.
func TestInvariants(t *testing.T) {
	t.Parallel()
	start := time.Now()
	c := check(table, allModels(), false)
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
	t.Run("nothing wedges, no row is deaf, dead or in another's way", func(t *testing.T) {
		for _, k := range c.violations {
			t.Errorf("%s: %s", k.message, k.trace)
		}
	})
	for _, s := range c.sizes {
		t.Log(s)
	}
	t.Logf("%d states, %d steps; %d promises, what each of %d events leads to, and how %d states end; %v",
		c.states, c.steps, n, len(postconditions), len(mustEnd), time.Since(start).Round(time.Millisecond))
}

// TestInvariantsCatchMutants breaks the rules in every small way and wants the
// checker to notice each time.
func TestInvariantsCatchMutants(t *testing.T) {
	t.Parallel()
	for _, sc := range []scope{perMachine, perRecord, perDisk} {
		if c := check(table, smallModels(sc), false); len(c.violations) > 0 {
			t.Fatal("the rules themselves break a promise in a small world:", c.violations)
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
	every, n := 8, 0 // of the mutants, which are all taken in the slow suite
	if os.Getenv("MUSTER_SLOW") != "" {
		every = 1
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
				t.Error("nobody noticed:", what)
			}
			t.Logf("%d mutants, %d survived", r.mutants, len(r.unnoticed))
		})
		all.mutants, all.whole, all.unnoticed = all.mutants+r.mutants, all.whole+r.whole, append(all.unnoticed, r.unnoticed...)
	}
	t.Logf("%d mutants, %d survived; %d were noticed only by the whole check; %v",
		all.mutants, len(all.unnoticed), all.whole, time.Since(start).Round(time.Millisecond))
}

// detectMutant tells whether the checker complains of a mutant, and whether it took
// the whole check.
func detectMutant(m mutant) (noticed, whole bool) {
	r := compileRules(m.events, m.rows)
	for _, w := range smallModels(m.scope) {
		if len(check(r, []model{w}, true).violations) > 0 {
			return true, false
		}
	}
	return len(check(r, allModels(), false).violations) > 0, true
}
