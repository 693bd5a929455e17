package booter

import (
	"context"
	"encoding/json"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/testbed"
)

// TestInstallFromAnnouncementToCompletion runs an install without faults.
func TestInstallFromAnnouncementToCompletion(t *testing.T) {
	runInstallTest(t, -1, 0, successfulScript, func(l *installTest) {
		if state, how := l.plane.now(); state != api.Approved || l.plane.approvals != 1 || l.runs["1"] != 1 || how != `approved after ["complete"]` {
			t.Errorf("%s, %d approvals, runs %v", how, l.plane.approvals, l.runs)
		}
		if l.install.finishedMAC(macA) {
			t.Error("finishedMAC is true after the control plane recorded the install")
		}
	})
}

// TestInstallSurvivesKill kills the booter at every external operation: before and
// after each control plane call, in the middle of each journal line, and before each
// sync. The machine must still end up approved, with no script run twice and at most
// one extra approval. A script that never reached the machine must not be waited for
// until its deadline.
func TestInstallSurvivesKill(t *testing.T) {
	for _, down := range []time.Duration{time.Second, 10 * time.Minute, 2 * time.Hour} {
		n := 0
		for ; runInstallTest(t, n, down, successfulScript, func(l *installTest) {
			if state, how := l.plane.now(); state != api.Approved || l.plane.approvals > 2 {
				t.Errorf("killed at operation %d, restarted after %v: %s, %d approvals, runs %v", n, down, how, l.plane.approvals, l.runs)
			}
			if took := l.plane.ended.Sub(l.began); took > down+10*time.Minute { // virtual time
				t.Errorf("killed at operation %d, restarted after %v: set up after %v, %q", n, down, took, l.plane.ends)
			}
		}); n++ {
		}
		if n < 24 {
			t.Errorf("only %d operations", n)
		}
		t.Logf("killed at %d operations, restarted after %v", n, down)
	}
}

// TestFailingInstallSurvivesKill is like TestInstallSurvivesKill, with a script that
// fails the first time.
func TestFailingInstallSurvivesKill(t *testing.T) {
	for n := 0; ; n++ {
		tries := 0
		died := runInstallTest(t, n, time.Second, func(attempt int64) busclient.Reply {
			if tries++; tries == 1 {
				return busclient.Reply{ExitStatus: 1, Stdout: setup.FailureLine("a foreign pool is on /dev/vdb") + "\n"}
			}
			return successfulScript(attempt)
		}, func(l *installTest) {
			if state, how := l.plane.now(); state != api.Approved || l.plane.approvals > 4 {
				t.Errorf("killed at operation %d: %s, %d approvals", n, how, l.plane.approvals)
			}
			if n == 0 {
				return
			}
			reported := false
			for _, e := range l.plane.ends {
				reported = reported || e == "failed: a foreign pool is on /dev/vdb"
			}
			if !reported {
				t.Errorf("killed at operation %d: the reason was lost: %q", n, l.plane.ends)
			}
		})
		if !died {
			return
		}
	}
}

// TestFinishedInstallOverridesRecord takes the control plane down while the script
// runs. The booter must remember the outcome, even across a restart, until the control
// plane has recorded it.
func TestFinishedInstallOverridesRecord(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		l := &installTest{t: t, plane: newInstallPlane(), journal: filepath.Join(t.TempDir(), "journal"), runs: map[string]int{}}
		ctx, cancel := context.WithCancel(context.Background())
		var work sync.WaitGroup
		l.start(-1, nil)
		away := func(down bool) {
			l.plane.mu.Lock()
			defer l.plane.mu.Unlock()
			l.plane.down = down
		}
		work.Go(func() {
			l.machine(ctx, func(attempt int64) busclient.Reply { away(true); return successfulScript(attempt) })
		})
		is := func(when string, want bool) {
			t.Helper()
			synctest.Wait()
			if l.install.finishedMAC(macA) != want || l.install.finishedMAC(macB) {
				t.Errorf("%s: finished %v", when, l.install.finishedMAC(macA))
			}
		}
		time.Sleep(time.Minute)
		is("while the script runs", false)
		time.Sleep(90 * time.Second) // the script ends, but the machine has not yet sent its own proof
		is("when it has ended", true)
		l.kill()
		l.start(-1, nil)
		is("after a restart", true)
		away(false)
		time.Sleep(2 * time.Minute)
		is("when the control plane knows", false)
		if state, how := l.plane.now(); state != api.Approved {
			t.Error(how)
		}
		cancel()
		work.Wait()
		l.kill()
	})
}

// TestCanceledWhileScriptRuns cancels a running setup, then reconnects the machine and
// approves it again. The machine refuses further scripts until the first one has ended, and the booter forgets that one.
func TestCanceledWhileScriptRuns(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		l := &installTest{t: t, plane: newInstallPlane(), journal: filepath.Join(t.TempDir(), "journal"), runs: map[string]int{}}
		ctx, cancel := context.WithCancel(context.Background())
		var work sync.WaitGroup
		l.start(-1, nil)
		work.Go(func() {
			l.machine(ctx, func(attempt int64) busclient.Reply {
				if attempt == 1 {
					return busclient.Reply{ExitStatus: 1, Stdout: setup.FailureLine("a disk is in use") + "\n"}
				}
				return successfulScript(attempt)
			})
		})
		time.Sleep(30 * time.Second)
		l.mu.Lock()
		first := l.runs["1"]
		l.mu.Unlock()
		if first != 1 {
			t.Fatalf("the first setup ran %d times", first)
		}
		l.plane.mu.Lock()
		l.plane.end(api.AwaitingSetup, "cancelled")
		l.plane.mu.Unlock()
		reconnect := func(then time.Duration) { // the new connection is surveyed, and its setup approved
			time.Sleep(time.Second)
			l.mu.Lock()
			l.cut()
			l.mu.Unlock()
			time.Sleep(then)
		}
		reconnect(40 * time.Second)
		l.plane.mu.Lock()
		if l.plane.approvals < 2 || l.plane.ends[1] != "failed: another setup is running" {
			t.Errorf("%d approvals, ends %q", l.plane.approvals, l.plane.ends)
		}
		l.plane.mu.Unlock()
		time.Sleep(time.Minute) // the first script ends
		reconnect(10 * time.Minute)
		synctest.Wait()
		if state, how := l.plane.now(); state != api.Approved || l.afterSetup != 0 {
			t.Errorf("%s, runs %v, %d scripts after the setup", how, l.runs, l.afterSetup)
		}
		cancel()
		work.Wait()
		l.kill()
		if len(l.bus.expected) > 0 || len(l.install.awaited) > 0 {
			t.Errorf("it still waits for %v", l.install.awaited)
		}
	})
}

// TestImpostorAfterApproval has an impostor claim the machine's queue name between
// approval and script, from the machine's address or from another. The impostor must
// receive no script, the attempt is voided, and the next approval sets up the machine.
func TestImpostorAfterApproval(t *testing.T) {
	for _, source := range []string{ipA, ipB} {
		testbed.Synctest(t, func(t *testing.T) {
			l := &installTest{t: t, plane: newInstallPlane(), journal: filepath.Join(t.TempDir(), "journal"), runs: map[string]int{}}
			l.plane.holdTake = true
			ctx, cancel := context.WithCancel(context.Background())
			var work sync.WaitGroup
			l.start(-1, nil)
			work.Go(func() { l.machine(ctx, successfulScript) })
			time.Sleep(10 * time.Second)
			if state, how := l.plane.now(); state != api.SettingUp {
				t.Fatal(how)
			}
			key := publicKey()
			conn, err := busclient.Dial(ctx, busclient.Options{User: "muster", Password: "s3cret", UUID: uuidA, MAC: macA, Connect: l.listener.from(source)})
			if (err == nil) != (source == ipA) {
				t.Fatalf("from %s: %v", source, err)
			}
			if err == nil {
				conn.Publish("ur.sysinfo."+uuidA+".1", sysinfo(uuidA, key))
				work.Go(func() {
					for {
						d, err := conn.Next(ctx)
						if err != nil {
							return
						}
						var m busclient.Message
						if json.Unmarshal(d.Body, &m); len(m.Env) > 0 || m.Script != "" && m.Script != setup.SurveyScript {
							t.Errorf("the impostor was sent %s", d.Body)
						}
					}
				})
			}
			time.Sleep(5 * time.Second)
			l.plane.mu.Lock()
			if len(l.plane.ends) == 0 || l.plane.ends[0] != "voided by a conflicting session" && source == ipA || l.plane.ends[0] != "voided by a lost session" && source == ipB {
				t.Errorf("from %s the attempt ended by %q", source, l.plane.ends)
			}
			l.plane.holdTake = false
			l.plane.mu.Unlock()
			time.Sleep(10 * time.Second)
			if conn != nil {
				conn.Close()
			}
			time.Sleep(time.Hour)
			synctest.Wait()
			if state, how := l.plane.now(); state != api.Approved || l.runs["1"] != 0 || l.afterSetup != 0 {
				t.Errorf("from %s: %s, runs %v", source, how, l.runs)
			}
			cancel()
			work.Wait()
			l.kill()
		})
	}
}

// The goroutine that records an outcome may continue only after the next attempt has begun.
func TestEndOfAttemptKeepsStateOfNext(t *testing.T) {
	i := &installer{
		awaited: map[string]pendingReply{uuidA: {attempt: 2, forget: func() {}, over: make(chan struct{})}},
		bundles: map[string]api.TakenBundle{uuidA: {Attempt: 2}},
	}
	for attempt, want := range []int{1, 1, 0} {
		if i.dropState(entry{ServerUUID: uuidA, Attempt: int64(attempt)}); len(i.awaited) != want || len(i.bundles) != want {
			t.Errorf("after the end of attempt %d: %d replies awaited and %d bundles, want %d", attempt, len(i.awaited), len(i.bundles), want)
		}
	}
}

func TestSuccessIsReportedBeforeTheNextBoot(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		l := &installTest{t: t, plane: newInstallPlane(), journal: filepath.Join(t.TempDir(), "journal"), runs: map[string]int{}}
		l.plane.holdEnd = true
		l.start(-1, nil)
		ctx, cancel := context.WithCancel(context.Background())
		var work sync.WaitGroup
		work.Go(func() { l.machine(ctx, successfulScript) })
		time.Sleep(2*time.Minute + 10*time.Second) // the script has ended
		work.Go(func() { l.machine(ctx, successfulScript) })
		time.Sleep(10 * time.Second) // the next boot is on the bus
		l.plane.call(func() error { l.plane.holdEnd = false; return nil })
		time.Sleep(time.Hour)
		if _, got := l.plane.now(); got != `approved after ["complete"]` {
			t.Errorf("the machine is %s, want it approved by its first setup", got)
		}
		cancel()
		work.Wait()
		l.kill()
	})
}
