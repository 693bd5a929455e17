package dev

import (
	"context"
	"fmt"
	"hash/crc32"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// journalSize is the number of entries that a journal keeps.
	journalSize = 1000
	// activityInterval is how often a simulated workload logs a line.
	activityInterval = 2 * time.Second
	// maxActivity is the most lines that one workload logs when a journal catches up after an idle
	// period.
	maxActivity = 30
)

var agentUnit = resource.NewRef(resource.KindService, "muster-host.service")

// A journal holds the logs of one boot of a simulated node. The workloads' periodic lines are generated
// only when the journal is read or written, so an idle fleet costs nothing.
type journal struct {
	mu        sync.Mutex
	entries   []journalEntry
	seq       int
	declared  resource.Declaration
	running   []resource.Ref
	problems  map[resource.Ref]string // why a workload is unhealthy
	createdTo time.Time               // the workloads' periodic lines have been generated up to this time
	previous  *journal                // of the boot before this one, or nil
}

type journalEntry struct {
	api.LogLine
	seq int
	ref resource.Ref
}

func newJournal(hostname string) *journal {
	j := &journal{createdTo: time.Now()}
	j.add(j.createdTo, "", "kernel", "notice", "Linux version 6.12.0 (simulated)")
	j.add(j.createdTo, "", "systemd", "info", "Hostname set to <"+hostname+">.")
	j.add(j.createdTo, agentUnit, "systemd", "info", "Started muster-host.service.")
	return j
}

// after makes the lines of an earlier journal, which may be nil, the previous boot of j. It returns j.
func (j *journal) after(earlier *journal) *journal {
	if earlier != nil {
		earlier.mu.Lock()
		defer earlier.mu.Unlock()
		j.previous = &journal{entries: slices.Clone(earlier.entries), seq: earlier.seq}
	}
	return j
}

// add appends a line that belongs to the resource ref, and drops the oldest line if the journal is full.
func (j *journal) add(at time.Time, ref resource.Ref, source, priority, message string) {
	if !isInJournal(ref) {
		priority = ""
	}
	j.seq++
	if len(j.entries) == journalSize {
		j.entries = j.entries[1:]
	}
	line := api.LogLine{Time: at.UTC(), Source: source, Priority: priority, Message: message}
	j.entries = append(j.entries, journalEntry{line, j.seq, ref})
}

// isInJournal reports whether a real node would log for ref in systemd's journal. Containers and guests
// have their own logs, whose lines have no priority.
func isInJournal(ref resource.Ref) bool {
	return ref.Kind() != resource.KindContainer && ref.Kind() != resource.KindVM
}

// addTransition logs that a workload starts or stops. The message is the argument guestText for a
// virtual machine, and the argument text for any other workload.
func (j *journal) addTransition(at time.Time, ref resource.Ref, text, guestText string) {
	if ref.Kind() == resource.KindVM {
		text = guestText
	}
	j.add(at, ref, programOf(ref), "info", text)
}

func programOf(ref resource.Ref) string { return strings.TrimSuffix(ref.Key(), ".service") }

// update generates the periodic lines that the running workloads would have logged since the last
// call, at most maxActivity each. It then calls f with the journal locked.
func (j *journal) update(f func(now time.Time)) {
	j.mu.Lock()
	defer j.mu.Unlock()
	now := time.Now()
	due := int(now.Sub(j.createdTo) / activityInterval)
	skipped := max(0, due-maxActivity)
	j.createdTo = j.createdTo.Add(time.Duration(skipped) * activityInterval)
	for range min(due, maxActivity) {
		j.createdTo = j.createdTo.Add(activityInterval)
		for _, ref := range j.running {
			j.addActivity(j.createdTo, ref)
		}
	}
	f(now)
}

// addActivity logs a workload's periodic line: its problem if it is unhealthy, and otherwise made-up
// statistics.
func (j *journal) addActivity(at time.Time, ref resource.Ref) {
	if ref.Kind() == resource.KindVM { // a guest is silent once it has booted
		return
	}
	if problem := j.problems[ref]; problem != "" {
		j.add(at, ref, programOf(ref), "err", fmt.Sprintf("level=error msg=\"not ready\" error=%q", problem))
		return
	}
	hash := crc32.ChecksumIEEE(fmt.Append(nil, ref, at.UnixNano()))
	count, latency := 20+hash%180, 2+(hash>>8)%40
	j.add(at, ref, programOf(ref), "info", fmt.Sprintf(`level=info msg="served requests" count=%d p99=%dms`, count, latency))
}

// logAgent records a message of the agent.
func (j *journal) logAgent(text string) {
	j.update(func(now time.Time) { j.add(now, agentUnit, "muster-host", "info", text) })
}

// recordApply logs the starts and stops of services and containers.
func (j *journal) recordApply(d *resource.Declaration, r resource.Report) {
	j.update(func(now time.Time) {
		var running []resource.Ref
		for i := range d.Resources {
			if d.Resources[i].KeepsRunning() {
				running = append(running, d.Resources[i].Ref())
			}
		}
		for _, ref := range j.running {
			if !slices.Contains(running, ref) {
				j.addTransition(now, ref, `level=info msg="shutting down" signal=SIGTERM`, "reboot: Power down")
			}
		}
		for _, ref := range running {
			changed := slices.ContainsFunc(r.Lines, func(l resource.Line) bool { return l.Ref == ref && l.Outcome == resource.OutcomeChanged })
			if !changed && slices.Contains(j.running, ref) {
				continue
			}
			if ref.Kind() == resource.KindService {
				j.add(now, ref, "systemd", "info", "Started "+ref.Key()+".")
			}
			j.addTransition(now, ref, `level=info msg="starting"`, "Linux version 6.12.0 (simulated)")
		}
		j.running = running
		j.declared = resource.Declaration{Workloads: d.Workloads}
	})
}

// recordHealth makes the workloads of unhealthy placements log the reason.
func (j *journal) recordHealth(all []api.PlacementHealth) {
	j.update(func(now time.Time) {
		before := j.problems
		j.problems = map[resource.Ref]string{}
		for _, h := range all {
			if h.Healthy {
				continue
			}
			for _, ref := range j.declared.WorkloadOf(h.ID) {
				j.problems[ref] = h.Reason
				if before[ref] != h.Reason {
					j.addActivity(now, ref)
				}
			}
		}
	})
}

func (j *journal) sources(refs []resource.Ref) []logstream.Source {
	return []logstream.Source{&journalReader{journal: j, refs: refs}}
}

// A journalReader implements logstream.Source.
type journalReader struct {
	journal *journal       // nil for the boot before the first
	refs    []resource.Ref // the resources whose lines are wanted; empty for the node's systemd journal
	after   int            // sequence number up to which the journal has been read
}

// readNew returns the lines that were added since the last call.
func (r *journalReader) readNew() (lines []api.LogLine) {
	r.journal.update(func(time.Time) {
		for _, e := range r.journal.entries {
			if e.seq <= r.after {
				continue
			}
			if slices.Contains(r.refs, e.ref) || len(r.refs) == 0 && isInJournal(e.ref) {
				lines = append(lines, e.LogLine)
			}
		}
		r.after = r.journal.seq
	})
	return lines
}

func (r *journalReader) PreviousBoot() logstream.Source {
	return &journalReader{journal: r.journal.previous, refs: r.refs}
}

func (r *journalReader) Tail(_ context.Context, n int, emit func(api.LogLine)) error {
	if r.journal == nil {
		return logstream.ErrNoPreviousBoot
	}
	lines := r.readNew()
	for _, l := range lines[max(0, len(lines)-n):] {
		emit(l)
	}
	return nil
}

func (r *journalReader) Follow(ctx context.Context, emit func(api.LogLine)) error {
	for ctxtime.Sleep(ctx, activityInterval/10) == nil {
		for _, l := range r.readNew() {
			emit(l)
		}
	}
	return ctx.Err()
}

// simulateLoad returns a load that grows with the node's workloads, differs between nodes
// and drifts over time.
func (l *linkedNode) simulateLoad() *api.Load {
	const gigabyte = 1e9
	l.m.mu.Lock()
	cpus := int(l.m.hw.LogicalCPUs())
	memory := l.m.hw.MemoryMiB << 20
	// seed is a fixed number in [0, 1) for each machine.
	seed := float64(crc32.ChecksumIEEE([]byte(l.m.hw.EffectiveUUID()))%1000) / 1000
	l.m.mu.Unlock()
	l.journal.mu.Lock()
	base := min(0.03+0.1*seed+0.08*float64(len(l.journal.running)), 0.7)
	l.journal.mu.Unlock()

	// The busy share of the CPUs follows a sine wave around base. swing is the wave's relative amplitude.
	uptime := l.Moment().Up
	busy := func(swing float64) float64 { return base * (1 + swing*math.Sin(uptime.Minutes()+2*math.Pi*seed)) }
	average := func(swing float64) float64 { return math.Round(100*float64(cpus)*busy(swing)) / 100 }
	usage := func(share, total float64) api.Usage {
		return api.Usage{UsedBytes: int64(share * total), TotalBytes: int64(total)}
	}
	return &api.Load{
		UptimeSeconds: int64(uptime.Seconds()),
		Load1:         average(0.3), Load5: average(0.15), Load15: average(0.05),
		CPUs: cpus, CPUPercent: int(100 * busy(0.3)),
		Memory: usage(0.08+base, float64(memory)),
		Filesystems: []api.FilesystemUsage{
			{Mount: "/" + api.PoolName, Usage: usage(0.25+0.4*seed, 960*gigabyte)},
			{Mount: "/", Usage: usage(0.2, 4*gigabyte)},
		},
	}
}
