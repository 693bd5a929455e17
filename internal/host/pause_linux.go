package host

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/state"
)

// pauseFile, in the state directory, holds an agent.Pause. Writers hold the directory's lock.
const pauseFile = "pause.json"

// pauseCommand implements "muster-host pause". It needs neither the control plane nor a running agent.
func pauseCommand(_ context.Context, e *env) error {
	var dir, reason string
	var duration time.Duration
	if err := e.parseFlags("pause", func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
		f.StringVar(&reason, "reason", "", "one-line reason, recorded in the audit log (required)")
		f.Func("for", "duration of the pause, such as 12h or 2d; at most 7d (required)", func(text string) (err error) {
			duration, err = api.ParseDuration(text)
			return err
		})
	}); err != nil {
		return err
	}
	request := api.PauseRequest{Seconds: int64(duration / time.Second), Reason: reason}
	if request.Validate() != nil {
		return exitError{exitUsage, errors.New("cannot pause: --for must give a time of at most 7d, such as 12h, and --reason one line of text")}
	}
	if _, err := changePause(dir, duration, reason); err != nil {
		return fmt.Errorf("cannot pause: %w", err)
	}
	pause := api.ConfigPause{Until: time.Now().Add(duration).UTC(), Reason: reason, By: api.PausedLocally, Confirmed: true}
	return e.print(pause, func(out io.Writer) {
		fmt.Fprintf(out, "the configuration is paused until %s UTC; to end that sooner: muster-host resume\n", pause.Until.Format(time.DateTime))
	})
}

// resumeCommand implements "muster-host resume".
func resumeCommand(_ context.Context, e *env) error {
	var dir string
	if err := e.parseFlags("resume", func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
	}); err != nil {
		return err
	}
	wasPaused, err := changePause(dir, 0, "")
	if err != nil {
		return fmt.Errorf("cannot end the pause: %w", err)
	}
	text := "the configuration is not paused"
	if wasPaused {
		text = "the pause has ended; the agent corrects whatever differs from its declaration"
	}
	return e.print(map[string]bool{"was_paused": wasPaused}, func(out io.Writer) { fmt.Fprintln(out, text) })
}

// changePause makes the pause last for the given time from now, or ends it if that is 0. It waits for an apply
// that is in progress.
func changePause(dir string, duration time.Duration, reason string) (wasPaused bool, _ error) {
	boot, err := bootID()
	if err != nil {
		return false, err
	}
	d, err := state.Open(dir, lockWait)
	if err != nil {
		return false, err
	}
	defer d.Close()
	err = updatePause(dir, func(p agent.Pause) agent.Pause {
		now := momentOf(boot)
		wasPaused = p.Remaining(now) > 0
		if duration == 0 && !wasPaused {
			return p
		}
		return p.ChangedLocally(now, duration, reason)
	})
	return wasPaused, err
}

func loadPause(dir string) (p agent.Pause, err error) {
	err = loadFile(filepath.Join(dir, pauseFile), &p)
	return p, err
}

// updatePause replaces the pause with the result of change. The caller must hold the lock of dir.
func updatePause(dir string, change func(agent.Pause) agent.Pause) error {
	p, _ := loadPause(dir) // a damaged file is replaced
	return storeFile(filepath.Join(dir, pauseFile), change(p))
}

// checkNotPaused returns an error if the node's configuration is paused.
func checkNotPaused(dir string) error {
	p, err := loadPause(dir)
	if err != nil {
		return err
	}
	boot, _ := bootID() // without a boot ID, the wall clock decides
	if remaining := p.Remaining(momentOf(boot)); remaining > 0 {
		return fmt.Errorf("not applying: the configuration is paused for another %v (%s); to end that: muster-host resume",
			remaining.Round(time.Second), p.Reason)
	}
	return nil
}

func (n *linuxNode) LoadPause() (agent.Pause, error) { return loadPause(n.dir) }

func (n *linuxNode) UpdatePause(change func(agent.Pause) agent.Pause) error {
	return n.withLock(func(*state.Dir) error { return updatePause(n.dir, change) })
}

// watchPause wakes the main loop whenever the pause changes, until ctx ends.
func (n *linuxNode) watchPause(ctx context.Context) {
	events := make(chan struct{}, 1)
	hardware.WatchDevices(ctx, events, n.dir) // it reports the entries of any directory
	last, _ := n.LoadPause()                  // the main loop logs the error
	for {
		select {
		case <-ctx.Done():
			return
		case <-events:
		}
		if p, _ := n.LoadPause(); p.Version != last.Version {
			last = p
			n.monitor.requestApplyFor(agent.TriggerPause)
		}
	}
}
