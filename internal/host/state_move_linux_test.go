package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/host/state"
	"muster.internal/internal/sys/atomicfile"
)

type fakeMover struct {
	refuse, unerased error
	meanwhile        func(dir string)
}

func (m fakeMover) RecoverState(string) error            { return nil }
func (m fakeMover) EraseOldState(string) (string, error) { return "/d", m.unerased }
func (m fakeMover) MoveState(dir, _ string) error {
	if m.meanwhile != nil {
		m.meanwhile(dir)
	}
	return m.refuse
}

func TestStateMoveIsReported(t *testing.T) {
	rival := func(dir string) {
		end, err := state.LockRun(dir)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { end() })
	}
	for want, m := range map[string]fakeMover{
		"changed; disk:/d forgotten; file:/new created; file:/old removed": {},
		"failed; file:/old removed; disk:/d no room; file:/new created":    {refuse: errors.New("no room")},
		"failed; file:/old removed; disk:/d not erased; file:/new created": {unerased: errors.New("not erased")},
		"": {meanwhile: rival},
	} {
		stopped, applies := false, 0
		l := &linuxNode{e: &env{out: io.Discard}, dir: t.TempDir(), stop: func() { stopped = true }, releaseRunLock: func() error { return nil }}
		l.workers = &workers{}
		r, err := l.applyAndMoveState(m, func(*store) (resource.Report, error) {
			if applies++; applies > 1 {
				return resource.Report{Outcome: "ok", Lines: []resource.Line{{Ref: "disk:/d", Outcome: "ok", Action: "forgotten"}, {Ref: "file:/new", Outcome: "ok"}}}, nil
			}
			l.workers.stateDisk.Store(new("/d"))
			return resource.Report{Outcome: "failed", Lines: []resource.Line{
				{Ref: "file:/old", Outcome: "changed", Action: "removed"}, {Ref: "disk:/d", Outcome: "failed"}, {Ref: "file:/new", Outcome: "changed", Action: "created"}}}, nil
		})
		l.releaseRunLock()
		if want == "" {
			if !errors.Is(err, state.ErrAlreadyRunning) || !stopped || applies != 1 {
				t.Errorf("with another agent running: %v, stopped %v, %d applies", err, stopped, applies)
			}
			continue
		}
		got := string(r.Outcome)
		for _, line := range r.Lines {
			got += fmt.Sprintf("; %s %s%s", line.Ref, line.Action, line.Reason)
		}
		if got != want || err != nil || stopped {
			t.Errorf("got %s, %v; want %s", got, err, want)
		}
	}
}

func TestRunRejectsUnfinishedStateCopy(t *testing.T) {
	dir, out := t.TempDir(), new(strings.Builder)
	if err := os.Symlink(`{"disk":{"identity":"wwn none"}}`, filepath.Join(dir, atomicfile.CopyMark)); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // an agent that did start would exit cleanly at once
	if code := runCommand(ctx, []string{"run", "--state", dir}, nil, out, out); code == 0 || !strings.Contains(out.String(), "unfinished copy") {
		t.Errorf("%d: %s", code, out)
	}
}
