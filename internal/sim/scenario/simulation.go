// Package scenario simulates a whole fleet in one goroutine. Simulated machines run the
// real agent and its client against the real API of a control plane with an in-memory database, over a
// network that loses, duplicates, delays and reorders messages. One event queue drives
// everything and one seed supplies all randomness, so a scenario always has the same
// result.
//
// Invariants are checked after each event. Once the faults have ended, the fleet must
// converge on what operators requested. Scenarios are text (see [Parse]); a failing one
// can be minimized (see [Shrink]) and saved as a regression test.
//
// The simulation must be no more forgiving than a real fleet, and must leave every
// decision to the real code. It takes two shortcuts so that an idle machine costs no
// events. First, the machine's poll stays open until the audit log mentions its node, whereas a
// real poll times out and is repeated every minute. Second, the agent skips the apply that it repeats
// every ten minutes, if the last apply found nothing to correct and the machine has not changed since.
package scenario

import (
	"container/heap"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim/hypervisor"
)

// startTime is the simulated time at which every scenario begins.
var startTime = time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)

// A simulation is the state of one scenario run.
type simulation struct {
	guests      hypervisor.Network
	ctx         context.Context // never canceled, because watching it would cost a goroutine per query
	interrupted func() error    // returns why the run must end early, or nil
	rng         *rand.Rand
	now         time.Time
	queue       eventQueue
	eventSeq    int
	dir         string
	network     network
	blocked     map[string]int // by host name of the control plane: how many steps are keeping it unreachable
	plane       controlPlane
	machines    []*machine          // in order of creation
	names       map[string]*machine // by machine name
	nodes       map[string]*machine // by node ID; a machine that rejoined has several
	drives      map[string]*drive   // by name
	versions    map[string]*version // by image
	secret      string              // current value of secretName
	pinned      string              // ID of the node to which the module "pinned" is deployed
	invariants  invariants
	backup      *backup // nil until the first step "backup"
	recovering  bool    // the operator is still reviewing a restore of the database, or a false report from a node
	load        Load
	explain     bool
	transcript  []string
	failures    []string
	failureKind string // format string of the first failure
	finalCounts map[string]int

	pendingSteps []Step // operator steps that wait for the control plane
}

// Load counts the work done during a run.
type Load struct {
	Events, Calls, Plans, Blueprints int
	Starts, Disruptions              int   // processes started, and stopped within the disruption budget
	PeakCalls                        int   // peak calls per second
	RecoveryPeakCalls                int   // peak calls per second in the 30 minutes after a fleet-wide power outage
	second                           int64 // the current second, in Unix time
	inSecond                         int   // calls so far in the current second
	recoveryEnd                      int64 // when RecoveryPeakCalls stops counting, in Unix time
}

// A Result is the outcome of a run.
type Result struct {
	Transcript  []string
	Failures    []string // violated invariants and convergence failures
	Load        Load
	failureKind string         // format string of the first failure
	finalCounts map[string]int // number of nodes in each state and of replicas of each module version
}

// Run plays a scenario to its end or its first failure. Failures are reported in the
// Result; an error means that the simulation could not start.
func Run(ctx context.Context, s Scenario) (r Result, err error) {
	dir, err := os.MkdirTemp("", "muster-scenario")
	if err != nil {
		return r, err
	}
	defer os.RemoveAll(dir)
	w := &simulation{
		ctx:         context.WithoutCancel(ctx),
		interrupted: ctx.Err,
		rng:         rand.New(rand.NewPCG(s.Seed, 7)),
		now:         startTime,
		dir:         dir,
		names:       map[string]*machine{},
		nodes:       map[string]*machine{},
		drives:      map[string]*drive{},
		blocked:     map[string]int{},
		versions:    map[string]*version{},
		invariants:  newInvariants(),
		explain:     s.Explain,
	}
	if err := w.plane.create(w, s.Seed); err != nil {
		return r, err
	}
	defer w.close()
	for _, step := range s.Steps {
		w.scheduleAt(startTime.Add(step.At), func() { w.playStep(step) })
	}
	w.run(startTime.Add(s.Until))
	w.repairRollouts()
	if len(w.failures) == 0 {
		w.checkConverged()
	}
	if len(w.failures) == 0 {
		w.checkAuditChain()
	}
	return Result{w.transcript, w.failures, w.load, w.failureKind, w.finalCounts}, nil
}

func (w *simulation) close() {
	for _, m := range w.machines {
		m.powerOff()
	}
	w.plane.close()
	if w.backup != nil {
		w.backup.release()
	}
}

// run processes events until the given time or the first failure.
func (w *simulation) run(until time.Time) {
	for len(w.failures) == 0 && w.interrupted() == nil {
		if len(w.queue) == 0 || w.queue[0].at.After(until) {
			break
		}
		e := heap.Pop(&w.queue).(event)
		w.now = e.at
		w.load.Events++
		e.do()
		w.plane.processAudit()
	}
	if err := w.interrupted(); err != nil {
		w.fail("the simulation timed out: %v", err)
	} else if len(w.failures) == 0 {
		w.now = until
	}
}

func (w *simulation) scheduleAt(t time.Time, do func()) {
	w.eventSeq++
	heap.Push(&w.queue, event{t, w.eventSeq, do})
}

func (w *simulation) scheduleAfter(d time.Duration, do func()) { w.scheduleAt(w.now.Add(d), do) }

// randomDuration returns a random duration between the two arguments, inclusive.
func (w *simulation) randomDuration(least, most time.Duration) time.Duration {
	return least + time.Duration(w.rng.Int64N(int64(most-least)+1))
}

func (w *simulation) withProbability(p float64) bool { return p > 0 && w.rng.Float64() < p }

// logf adds a line to the transcript.
func (w *simulation) logf(format string, args ...any) {
	w.transcript = append(w.transcript, formatElapsed(w.now.Sub(startTime))+" "+fmt.Sprintf(format, args...))
}

// fail records a violated invariant.
func (w *simulation) fail(format string, args ...any) {
	text := w.replaceIDs(fmt.Sprintf(format, args...))
	if w.failureKind == "" {
		w.failureKind = format
	}
	if !slices.Contains(w.failures, text) {
		w.failures = append(w.failures, text)
		w.logf("FAIL: %s", text)
	}
}

// must records an error that indicates a bug in the simulation itself.
func (w *simulation) must(err error) {
	if err != nil {
		w.fail("internal simulation error: %v", err)
	}
}

// formatElapsed formats a time since the start of the scenario.
func formatElapsed(d time.Duration) string {
	days := d / (24 * time.Hour)
	d -= days * 24 * time.Hour
	return fmt.Sprintf("%dd %02d:%02d:%02d", days, int(d.Hours()), int(d.Minutes())%60, int(d.Seconds())%60)
}

// replaceIDs replaces node IDs, UUIDs and disk IDs in text with their scenario names.
func (w *simulation) replaceIDs(text string) string {
	for id, m := range w.nodes {
		text = strings.ReplaceAll(text, id, m.name)
		text = strings.ReplaceAll(text, " ("+api.ShortID(id)+")", "")
	}
	for _, m := range w.machines {
		text = strings.ReplaceAll(text, m.node.Facts.UUID, m.name)
	}
	for id, d := range w.invariants.disks.tracked {
		text = strings.ReplaceAll(text, id, d.name)
	}
	return text
}

// operator is the caller for a scenario's operator actions.
var operator = api.Caller{Operator: "ada", Role: api.Admin, Source: "192.0.2.1"}

type event struct {
	at  time.Time
	seq int // orders events with the same time by when they were scheduled
	do  func()
}

// An eventQueue implements heap.Interface, with the earliest event first.
type eventQueue []event

func (q eventQueue) Len() int { return len(q) }
func (q eventQueue) Less(i, k int) bool {
	if q[i].at.Equal(q[k].at) {
		return q[i].seq < q[k].seq
	}
	return q[i].at.Before(q[k].at)
}
func (q eventQueue) Swap(i, k int) { q[i], q[k] = q[k], q[i] }
func (q *eventQueue) Push(x any)   { *q = append(*q, x.(event)) }
func (q *eventQueue) Pop() any {
	last := len(*q) - 1
	e := (*q)[last]
	*q = slices.Delete(*q, last, last+1)
	return e
}

// String formats the transcript as it appears in a scenario file.
func (r Result) String() string {
	b := new(strings.Builder)
	for _, line := range r.Transcript {
		fmt.Fprintln(b, "   ", line)
	}
	return b.String()
}
