package booter

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/testbed"
)

// progressed returns the progress lines that the control plane received, and the number
// of batches.
func (f *fakeControl) progressed() (lines []string, batches int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, s := range f.calls {
		if s.kind != "progress" {
			continue
		}
		batches++
		for _, p := range s.p.Steps {
			lines = append(lines, fmt.Sprintf("%s %d %s", p.Step, p.Percent, p.Text))
		}
	}
	return lines, batches
}

// startInstaller returns a bus with an installer, and a function that approves its
// machine.
func startInstaller(t *testing.T, l *pipeListener) (b *testBus, approve func(session string)) {
	b = serveBus(t, l, busOptions{}, newFakeControl())
	b.control.survey = false
	b.control.take = func(string, api.TakeRequest) (api.TakenBundle, error) {
		return api.TakenBundle{Attempt: 4, Script: setup.Script, Env: map[string]string{setup.EnvAttempt: "4"}}, nil
	}
	i, err := newInstaller(installerOptions{Journal: filepath.Join(t.TempDir(), "journal"), Machines: b.dir, Bus: b.Bus, Control: b.control,
		Log: slog.New(slog.NewTextHandler(io.Discard, nil)), disk: quickDisk()})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { defer close(done); i.Run(ctx) }()
	stop := b.stop
	b.stop = func() { cancel(); <-done; stop() }
	return b, func(session string) {
		b.dir.Apply(1, api.BooterFeed{Seq: 2, Installs: []api.Install{{ServerUUID: uuidA, Attempt: 4, Session: session, Deadline: time.Now().Add(api.SetupDeadline)}}})
	}
}

// TestProgressIsReported checks that progress is reported in batches, in order and
// before the outcome, and is accepted only from the install's connection and attempt.
func TestProgressIsReported(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		l := newPipeListener()
		b, approve := startInstaller(t, l)
		defer func() { b.stop() }()
		other, err := busclient.Dial(t.Context(), b.piped(l, uuidB, macB, ipB))
		if err != nil {
			t.Fatal(err)
		}
		defer other.Close()
		twin, err := busclient.Dial(t.Context(), b.piped(l, uuidA, macB, ipB)) // the same UUID, another machine
		if err != nil {
			t.Fatal(err)
		}
		defer twin.Close()
		twin.Publish("ur.sysinfo."+uuidA+".1", sysinfo(uuidA, keyB))
		var a *busclient.Agent
		m := b.machine(t, b.piped(l, uuidA, macA, ipA), keyA, func(msg busclient.Message) busclient.Reply {
			// Pacing: each step takes a second on the fake clock.
			for n := 1; n <= 4; n++ {
				a.Progress(msg.ID, setup.Progress{Attempt: 4, Step: fmt.Sprintf("s%d", n), Percent: 20 * n, Text: "step\x1b[31m"})
				time.Sleep(time.Second)
			}
			a.Progress(msg.ID, setup.Progress{Attempt: 3, Step: "old"})
			a.Progress(msg.ID, setup.Progress{Attempt: 4, Step: "NO"})
			a.Progress("1", setup.Progress{Attempt: 4, Step: "who"})
			for _, c := range []*busclient.Conn{other, twin} {
				c.Publish("ur.progress."+uuidA+"."+msg.ID, []byte(`{"attempt":4,"step":"forged","percent":99}`))
				c.Publish("ur.progress."+uuidB+"."+msg.ID, []byte(`{"attempt":4,"step":"forged","percent":99}`))
			}
			a.Progress(msg.ID, setup.Progress{Attempt: 4, Percent: 80, Text: "the last word"})
			time.Sleep(time.Millisecond)
			return busclient.Reply{ExitStatus: 1, Stdout: setup.FailureLine("no luck") + "\n", Stderr: "zpool: a reason\n"}
		})
		a = m.agent
		session := b.control.await(t, "announce", func(s controlCall) bool { return s.a.MAC == macA }).session
		approve(session)
		b.control.await(t, "failed", nil)
		lines, batches := b.control.progressed()
		want := "sent 0 sending the script to " + macA + "; s1 20 step [31m; s2 40 step [31m; s3 60 step [31m; s4 80 step [31m;  80 the last word"
		if got := strings.Join(lines, "; "); got != want || batches < 4 || batches > 6 {
			t.Errorf("%d batches: %s\nwant %s", batches, got, want)
		}
		if n := b.Counters()["bus_refused_progress"]; n != 5 { // wrong attempt, invalid step, wrong request, twin, other machine
			t.Errorf("%d refused: %v", n, b.Counters())
		}
		b.control.mu.Lock()
		last := b.control.calls[len(b.control.calls)-1]
		b.control.mu.Unlock()
		if last.kind != "failed" || last.o.Stderr != "zpool: a reason\n" || !strings.Contains(last.o.Stdout, "no luck") {
			t.Errorf("at the end %+v", last)
		}
		m.stop()
	})
}

// TestSilentAgent checks that the booter generates progress lines for an agent that
// reports none.
func TestSilentAgent(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		l := newPipeListener()
		b, approve := startInstaller(t, l)
		defer func() { b.stop() }()
		m := b.machine(t, b.piped(l, uuidA, macA, ipA), keyA, func(busclient.Message) busclient.Reply {
			time.Sleep(20 * time.Minute)
			return busclient.Reply{ExitStatus: 1}
		})
		session := b.control.await(t, "announce", nil).session
		began := time.Now().UTC()
		approve(session)
		time.Sleep(time.Minute)
		lines, _ := b.control.progressed()
		if len(lines) != 2 || !strings.HasPrefix(lines[0], "sent 0 ") || !strings.HasPrefix(lines[1], "running 0 the script has been running since "+began.Format(time.TimeOnly)) {
			t.Errorf("progress = %q", lines)
		}
		m.stop()
	})
}

// TestProgressIsBounded checks that the buffer is bounded, drops output lines before
// step lines, and counts the dropped lines.
func TestProgressIsBounded(t *testing.T) {
	ps := newProgressBuffer()
	for n := range 5000 {
		s := api.SetupStep{Text: fmt.Sprint(n)}
		if n%100 == 0 {
			s.Step = "step"
		}
		ps.add(uuidA, 1, "s", s)
	}
	b := ps.takeBatch(uuidA)
	ps.add(uuidA, 1, "s", api.SetupStep{Text: "later"})
	ps.requeue(uuidA, b)
	b = ps.takeBatch(uuidA)
	steps := 0
	for _, s := range b.Steps {
		if s.Step != "" {
			steps++
		}
	}
	if len(b.Steps) != api.MaxProgressSteps || len(b.Steps)+b.Dropped != 5001 || steps != 50 || b.Steps[len(b.Steps)-1].Text != "later" {
		t.Errorf("%d lines, %d steps, %d left out, the last is %q", len(b.Steps), steps, b.Dropped, b.Steps[len(b.Steps)-1].Text)
	}
	ps.add(uuidA, 2, "s2", api.SetupStep{Text: "x"})
	ps.add(uuidA, 1, "s", api.SetupStep{Text: "of an attempt that is over"})
	if b := ps.takeBatch(uuidA); b.Attempt != 2 || len(b.Steps) != 1 {
		t.Errorf("%+v", b)
	}
}
