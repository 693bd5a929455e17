// Package leak checks that a running program uses no more descriptors, goroutines, memory or disk
// after many operations than before them.
package leak

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

// Usage holds amounts by name, such as "sockets". The name of a size ends in "bytes".
type Usage map[string]int64

// Growth up to these amounts does not count as a leak. They allow for connection pools that reach
// their full size late, and for files that are compacted only now and then. So that a leak of one
// item per operation exceeds the allowance, a test must repeat each operation well over countSlack times.
const (
	countSlack = 8
	byteSlack  = 512 << 10
)

// settleTimeout is how long a program has to release what its last operations used.
const settleTimeout = time.Minute

// stallTimeout is how long one call of the callback that is passed to Check may take.
const stallTimeout = 10 * time.Minute

// A Program is one of muster's programs, built so that its process can be measured.
type Program struct {
	Path string
	// More, if not nil, is called with each sample. It adds resources outside the process, such as
	// the files that Usage.AddFiles counts.
	More func(Usage)
}

// Build builds the program cmd/NAME into dir. It adds a source file that calls Serve, so that the
// running program reports its usage.
func Build(t testing.TB, dir, name string) *Program {
	t.Helper()
	source, err := exec.Command("go", "list", "-f", "{{.Dir}}", "muster.internal/cmd/"+name).Output()
	must(t, err)
	temp := t.TempDir()
	extra, overlay := filepath.Join(temp, "serve.go"), filepath.Join(temp, "overlay.json")
	const code = `package main; import "muster.internal/internal/testbed/leak"; func init() { go leak.Serve() }`
	must(t, os.WriteFile(extra, []byte(code), 0o600))
	pathInPackage := strings.TrimSpace(string(source)) + "/leak.go"
	must(t, os.WriteFile(overlay, fmt.Appendf(nil, `{"Replace": {%q: %q}}`, pathInPackage, extra), 0o600))
	p := &Program{Path: filepath.Join(dir, name)}
	build := exec.Command("go", "build", "-overlay", overlay, "-ldflags=-s -w", "-o", p.Path, "muster.internal/cmd/"+name)
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("building %s: %v: %s", name, err, out)
	}
	return p
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// AddFiles adds the number and size of the files below path. It does not count an entry whose base
// name matches one of the filepath.Match patterns in skip.
func (u Usage) AddFiles(path string, skip ...string) {
	_ = filepath.WalkDir(path, func(_ string, d fs.DirEntry, err error) error {
		if err != nil {
			return nil // the running program may remove files during the walk
		}
		for _, pattern := range skip {
			if matches, _ := filepath.Match(pattern, d.Name()); matches {
				return nil
			}
		}
		u["files"]++
		if info, err := d.Info(); err == nil && !d.IsDir() {
			u["file bytes"] += info.Size()
		}
		return nil
	})
}

func (p *Program) readSample() (s sample, err error) {
	conn, err := net.Dial("unix", p.Path+socketSuffix)
	if err != nil {
		return s, err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(testbed.Patience))
	err = json.NewDecoder(conn).Decode(&s)
	return s, err
}

// failStalled panics, which ends the test process. The output shows the goroutine stacks of the test
// and of each program.
func failStalled(round int, programs []*Program) {
	text := fmt.Sprintf("round %d has not ended after %s", round, stallTimeout)
	for _, p := range programs {
		s, err := p.readSample()
		text += fmt.Sprintf("\n\n%s (error: %v): %v\n%s", filepath.Base(p.Path), err, s.Usage, s.Stacks)
	}
	debug.SetTraceback("all")
	panic(text)
}

func (p *Program) measure(t testing.TB) sample {
	t.Helper()
	s, err := p.readSample()
	must(t, err)
	if p.More != nil {
		p.More(s.Usage)
	}
	return s
}

// baseline returns the lowest value of each amount in several samples. Work in progress could raise
// a single sample, and a baseline that is too high would hide a leak.
func (p *Program) baseline(t testing.TB) sample {
	lowest := p.measure(t)
	for range 4 {
		time.Sleep(100 * time.Millisecond)
		for name, n := range p.measure(t).Usage {
			lowest.Usage[name] = min(n, lowest.Usage[name])
		}
	}
	return lowest
}

// growth returns a description of each amount in u that has grown too much compared with the given
// earlier sample. A count may grow by countSlack, and a size by byteSlack or a tenth, whichever is more.
func (u Usage) growth(earlier Usage) (all []string) {
	for _, name := range slices.Sorted(maps.Keys(u)) {
		slack := int64(countSlack)
		if strings.HasSuffix(name, "bytes") {
			slack = max(byteSlack, earlier[name]/10)
		}
		if u[name] > earlier[name]+slack {
			all = append(all, fmt.Sprintf("%s from %d to %d", name, earlier[name], u[name]))
		}
	}
	return all
}

// Check runs the callback warmUp times, measures each program, and then runs the callback n more times.
// The callback gets consecutive numbers from 0. Check fails the test if a program's usage does not
// return to what it was after the warm-up, or if one call takes longer than stallTimeout.
func Check(t testing.TB, warmUp, n int, round func(i int), programs ...*Program) {
	t.Helper()
	run := func(i int) {
		defer time.AfterFunc(stallTimeout, func() { failStalled(i, programs) }).Stop()
		round(i)
	}
	for i := range warmUp {
		run(i)
	}
	before := map[*Program]sample{}
	for _, p := range programs {
		before[p] = p.baseline(t)
		t.Logf("%s after the warm-up: %v", filepath.Base(p.Path), before[p].Usage)
	}

	began := time.Now()
	report := func(p *Program, rounds int, u Usage) {
		t.Logf("%s after %d rounds in %s: %v", filepath.Base(p.Path), rounds, time.Since(began).Round(time.Second), u)
	}
	logEvery := max(10, n/50)
	for i := 1; i <= n && !t.Failed(); i++ {
		run(warmUp + i - 1)
		if i%logEvery == 0 && i < n {
			for _, p := range programs {
				report(p, i, p.measure(t).Usage)
			}
		}
	}

	// Give each program time to release its resources, and then compare its usage with the baseline.
	for _, p := range programs {
		var now sample
		settleBy := time.Now().Add(settleTimeout)
		testbed.PollEvery(200*time.Millisecond, func() bool {
			now = p.measure(t)
			return len(now.Usage.growth(before[p].Usage)) == 0 || time.Now().After(settleBy)
		})
		report(p, n, now.Usage)
		if now.PID != before[p].PID {
			t.Errorf("%s was restarted, so its usage proves nothing", filepath.Base(p.Path))
		} else if grown := now.Usage.growth(before[p].Usage); len(grown) > 0 {
			t.Errorf("%s leaks: %s\n%s", filepath.Base(p.Path), strings.Join(grown, ", "), now.Stacks)
		}
	}
}
