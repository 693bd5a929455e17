package booter

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"muster.internal/api"
)

// faultyDisk is a real disk that loses power at a chosen operation. That write is torn,
// and all later operations fail.
type faultyDisk struct {
	osDisk
	mu      sync.Mutex
	left    int // operations until the power fails; negative means never
	dead    bool
	failed  bool   // fail only that one operation, like a full disk
	onDeath func() // called once
}

var errPower = errors.New("power failure")

// step counts an operation. It returns false if the operation must fail or be torn.
func (d *faultyDisk) step() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.dead {
		return false
	}
	if d.left < 0 {
		return true
	}
	if d.left--; d.left >= 0 {
		return true
	}
	if d.failed {
		return false
	}
	d.dead = true
	if d.onDeath != nil {
		d.onDeath()
	}
	return false
}

func (d *faultyDisk) Append(path string, create bool) (diskFile, error) {
	if !d.step() {
		return nil, errPower
	}
	f, err := d.osDisk.Append(path, create)
	return faultyFile{f, d}, err
}

func (d *faultyDisk) Rename(from, to string) error {
	if !d.step() {
		return errPower
	}
	return os.Rename(from, to)
}

// quickDisk returns a disk that skips syncs and never fails.
func quickDisk() *faultyDisk { return &faultyDisk{left: -1} }

type faultyFile struct {
	diskFile
	d *faultyDisk
}

func (f faultyFile) Write(b []byte) (int, error) {
	if f.d.isDead() {
		return 0, errPower
	}
	if !f.d.step() {
		n, _ := f.diskFile.Write(b[:len(b)/2])
		return n, errPower
	}
	return f.diskFile.Write(b)
}

func (d *faultyDisk) isDead() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.dead
}

func (f faultyFile) Sync() error {
	if !f.d.step() {
		return errPower
	}
	return nil // the writes of a killed process survive in the kernel
}

func (f faultyFile) Truncate(size int64) error {
	if f.d.isDead() {
		return errPower
	}
	return f.diskFile.Truncate(size)
}

// writeInstalls writes every step of several installs. It returns the durable entries
// by machine, and the entry that was being written at the failure.
func writeInstalls(j *journal) (done map[string]entry, cut entry, err error) {
	done = map[string]entry{}
	for attempt := range int64(1) {
		for _, uuid := range []string{uuidA, uuidB} {
			from := step("")
			for _, to := range []step{stepTaking, stepTaken, stepSent, stepOutcome, stepReported, stepGone} {
				e := entry{ServerUUID: uuid, Attempt: attempt, Step: to, At: noon, Session: strings.Repeat("s", 20),
					Outcome: &api.SetupOutcome{Attempt: attempt, Log: strings.Repeat("log ", 500)}}
				if err := j.put(from, e); err != nil {
					return done, e, err
				}
				done[uuid] = e
				if to == stepGone {
					delete(done, uuid)
				}
				from = to
			}
		}
	}
	return done, entry{}, nil
}

func entriesByMachine(j *journal) map[string]entry {
	m := map[string]entry{}
	for _, e := range j.allEntries() {
		m[e.ServerUUID] = e
	}
	return m
}

// TestJournalSurvivesPowerCut cuts the power at every operation. Entries that put
// confirmed must survive; the one in progress may.
func TestJournalSurvivesPowerCut(t *testing.T) {
	for n := 0; ; n++ {
		path := filepath.Join(t.TempDir(), "journal")
		d := &faultyDisk{left: n}
		j, err := openJournal(path, d)
		done := map[string]entry{}
		var cut entry
		if err == nil {
			done, cut, err = writeInstalls(j)
		}
		if err == nil {
			if n < 12*2 {
				t.Fatalf("only %d operations", n)
			}
			return // no operation failed
		}
		again, err := openJournal(path, quickDisk())
		if err != nil {
			t.Fatalf("power cut at operation %d: %v", n, err)
		}
		got := entriesByMachine(again)
		want := maps.Clone(done)
		if cut.Step == "" || cmp.Equal(got, want) { // power failed while opening the empty journal
			if len(got) != len(want) {
				t.Fatalf("power cut at operation %d: %v", n, got)
			}
			continue
		}
		if cut.Step == stepGone {
			delete(want, cut.ServerUUID)
		} else {
			want[cut.ServerUUID] = cut
		}
		if d := cmp.Diff(want, got); d != "" {
			t.Fatalf("power cut at operation %d: %s", n, d)
		}
	}
}

// TestJournalOnAFullDisk fails one operation. The failed entry must not take effect,
// and later entries must be intact.
func TestJournalOnAFullDisk(t *testing.T) {
	for n := range 16 { // the first four operations belong to openJournal
		path := filepath.Join(t.TempDir(), "journal")
		d := &faultyDisk{left: n, failed: true}
		j, err := openJournal(path, d)
		if err != nil {
			t.Fatal(err)
		}
		from, failures := step(""), 0
		for _, to := range []step{stepTaking, stepTaken, stepSent, stepOutcome, stepReported} {
			e := entry{ServerUUID: uuidA, Attempt: 1, Step: to, At: noon}
			for j.put(from, e) != nil {
				failures++
				if now, _ := j.get(uuidA); now.Step != from {
					t.Fatalf("operation %d: %s took effect although its write failed", n, now.Step)
				}
				d.left = -1 // space is available again
			}
			from = to
		}
		again, err := openJournal(path, quickDisk())
		if err != nil {
			t.Fatalf("operation %d: %v", n, err)
		}
		if e, _ := again.get(uuidA); e.Step != stepReported || failures > 1 {
			t.Errorf("operation %d: %d failures, then %s", n, failures, e.Step)
		}
	}
}

// lateDisk performs renames but reports failure, as when the directory sync fails.
type lateDisk struct {
	*faultyDisk
	fail int // number of renames that report failure
}

func (d *lateDisk) Rename(from, to string) error {
	err := d.faultyDisk.Rename(from, to)
	if d.fail--; d.fail >= 0 {
		return errors.Join(err, errPower)
	}
	return err
}

// TestJournalAfterAmbiguousRename checks that no line is appended to the replaced file
// when a rename reports failure but took effect.
func TestJournalAfterAmbiguousRename(t *testing.T) {
	path := filepath.Join(t.TempDir(), "journal")
	d := &lateDisk{faultyDisk: quickDisk(), fail: 1}
	j, err := openJournal(path, d)
	if err != nil {
		t.Fatal(err)
	}
	put := func(from, to step) {
		t.Helper()
		if err := j.put(from, entry{ServerUUID: uuidA, Attempt: 1, Step: to, At: noon}); err != nil {
			t.Fatal(err)
		}
		again, err := openJournal(path, quickDisk())
		if e, _ := again.get(uuidA); err != nil || e.Step != to {
			t.Fatalf("wrote %s, read %q (%v)", to, e.Step, err)
		}
		j.mu.Lock()
		j.broken = errPower // openJournal has replaced the file
		j.mu.Unlock()
	}
	put("", stepTaking)
	put(stepTaking, stepTaken)
	d.fail = 1
	j.broken = nil
	if err := j.rewrite(); err == nil {
		t.Fatal("the rewrite did not fail")
	}
	put(stepTaken, stepSent)
}

// TestJournalCutAnywhere truncates a journal at every byte.
func TestJournalCutAnywhere(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "journal")
	j, err := openJournal(path, quickDisk())
	if err != nil {
		t.Fatal(err)
	}
	steps := []step{stepTaking, stepTaken, stepSent, stepOutcome}
	from := step("")
	for _, to := range steps {
		if err := j.put(from, entry{ServerUUID: uuidA, Attempt: 1, Step: to, At: noon, Session: "s"}); err != nil {
			t.Fatal(err)
		}
		from = to
	}
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for cut := range len(whole) + 1 {
		p := filepath.Join(dir, "cut")
		if err := os.WriteFile(p, whole[:cut], 0o600); err != nil {
			t.Fatal(err)
		}
		j, err := openJournal(p, quickDisk())
		if err != nil {
			t.Fatalf("cut at %d: %v", cut, err)
		}
		want := step("")
		if lines := bytes.Count(whole[:cut], []byte("\n")); lines > 0 {
			want = steps[lines-1]
		}
		if e, _ := j.get(uuidA); e.Step != want {
			t.Errorf("cut at %d: %q, want %q", cut, e.Step, want)
		}
		if b, _ := os.ReadFile(p); len(b) > 0 && b[len(b)-1] != '\n' {
			t.Errorf("cut at %d: the torn line remains", cut)
		}
		j.close()
	}
}

// TestJournalRefusesDamage checks that a corrupt line in the middle is an error,
// because it may have recorded that a script was sent.
func TestJournalRefusesDamage(t *testing.T) {
	path := filepath.Join(t.TempDir(), "journal")
	line := `{"server_uuid":"` + uuidA + `","setup_attempt":1,"step":"sent","at":"2026-11-30T12:00:00Z"}` + "\n"
	for _, bad := range []string{"x\n", "{}\n", `{"server_uuid":"x"}` + "\n", "\x00\x00\n"} {
		os.WriteFile(path, []byte(line+bad+line), 0o600)
		if _, err := openJournal(path, osDisk{}); err == nil || !strings.Contains(err.Error(), "line 2") {
			t.Errorf("%q: %v", bad, err)
		}
	}
}

func TestJournalRejectsStaleSteps(t *testing.T) {
	j, err := openJournal(filepath.Join(t.TempDir(), "journal"), osDisk{})
	if err != nil {
		t.Fatal(err)
	}
	put := func(from step, attempt int64, to step) error {
		return j.put(from, entry{ServerUUID: uuidA, Attempt: attempt, Step: to})
	}
	for _, c := range []struct {
		from    step
		attempt int64
		to      step
		stale   bool
	}{
		{stepTaking, 1, stepTaken, true}, {"", 1, stepTaking, false}, {"", 1, stepTaking, true}, {"", 2, stepTaking, true}, {stepTaking, 2, stepTaken, true},
		{stepTaking, 1, stepTaken, false}, {stepTaken, 1, stepSent, false}, {stepTaken, 1, stepSent, true}, {stepSent, 1, stepOutcome, false},
		{stepSent, 1, stepOutcome, true}, {stepOutcome, 1, stepGone, false}, {"", 2, stepTaking, false},
	} {
		if err := put(c.from, c.attempt, c.to); errors.Is(err, errStale) != c.stale || err != nil && !c.stale {
			t.Errorf("from %q to %q of attempt %d: %v", c.from, c.to, c.attempt, err)
		}
	}
}

func TestJournalStaysSmall(t *testing.T) {
	path := filepath.Join(t.TempDir(), "journal")
	j, err := openJournal(path, quickDisk())
	if err != nil {
		t.Fatal(err)
	}
	for n := range 300 {
		uuid := fmt.Sprintf("machine-%d", n%5)
		from := step("")
		if e, ok := j.get(uuid); ok {
			from = e.Step
		}
		if err := j.put(from, entry{ServerUUID: uuid, Step: step(fmt.Sprintf("step-%d", n)), At: time.Unix(int64(n), 0), Script: strings.Repeat("x", 1000)}); err != nil {
			t.Fatal(err)
		}
	}
	if i, err := os.Stat(path); err != nil || i.Size() > 2*compactAt || i.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", i, err)
	}
	again, err := openJournal(path, quickDisk())
	if err != nil {
		t.Fatal(err)
	}
	if got := slices.Sorted(maps.Keys(entriesByMachine(again))); len(got) != 5 {
		t.Errorf("entries = %v", got)
	}
	if e, _ := again.get("machine-4"); e.Step != "step-299" {
		t.Errorf("step = %s", e.Step)
	}
}
