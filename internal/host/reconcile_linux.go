package host

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/state"
)

// reconcileCommand applies the last declaration from the control plane now, whether or
// not that is reachable. On a machine without a control plane it applies a packaged
// declaration (a bundle) instead, which is how the first control plane is bootstrapped.
func reconcileCommand(_ context.Context, e *env) error {
	var dir, bundle string
	var dryRun, secondCopy bool
	if err := e.parseFlags("reconcile", func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
		f.StringVar(&bundle, "bundle", "", "bundle to bootstrap a control plane from, on a machine that has none: "+
			"embedded, postgresql or a file (default: the bundle used last, else embedded)")
		f.BoolVar(&dryRun, "dry-run", false, "show what would change without changing anything")
		f.BoolVar(&secondCopy, "allow-second-copy", false, "also start what must not run twice and waits for the control plane; "+
			"if it runs on another node, the two copies can destroy its data")
	}); err != nil {
		return err
	}

	s, err := openStore(dir)
	if err != nil {
		return err
	}
	saved, err := s.loadState()
	if err != nil {
		s.close()
		return err
	}
	lost := s.ledger.Lost // why the list of managed resources is incomplete, or ""
	file := ""
	if saved.Declaration == nil && saved.CutOff == "" && lost == "" {
		file, err = s.selectBundle(bundle, dryRun)
	}
	closeErr := s.close()
	if err := cmp.Or(err, closeErr); err != nil {
		return err
	}

	switch {
	case saved.CutOff != "":
		return fmt.Errorf("not applying: this machine was permanently cut off from the fleet: %s", saved.CutOff)
	case lost != "":
		return fmt.Errorf("not applying: the ledger of managed resources is incomplete (%s); "+
			"muster-host run recovers it from the control plane", lost)
	case saved.Declaration == nil && file == "":
		fmt.Fprintln(e.err, "muster-host: nothing to do: this node has not received a declaration yet. "+
			"Use `muster-host apply FILE` to apply a file")
		return nil
	case saved.Declaration == nil:
		return e.bootstrap(dir, file, dryRun)
	case bundle != "":
		return errors.New("this machine has a declaration from a control plane, and bundles are only for machines without one; " +
			"use `muster-host apply FILE` to apply a file as well")
	}
	if err := checkNotPaused(dir); err != nil && !dryRun {
		return err
	}
	d := declarationToApply(saved)
	// d.Exclusive lists the placements that must not run twice, and d.MayStart those that may start now.
	if secondCopy && len(d.MayStart) < len(d.Exclusive) {
		fmt.Fprintln(e.err, "muster-host: warning: starting workloads that must not run twice, without knowing whether another node runs them")
		d.MayStart = d.Exclusive
	}
	return e.applyAndPrint(dir, agent.Work{Declaration: d, Trigger: "local", Version: api.Build, DryRun: dryRun})
}

// briefingCommand implements "muster-host briefing". It shows the result of the last
// apply for each resource.
func briefingCommand(_ context.Context, e *env) error {
	dir := stateDir
	if err := e.parseFlags("briefing", func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
	}); err != nil {
		return err
	}
	d, err := state.Open(dir, lockWait)
	if err != nil {
		return err
	}
	var r resource.Report
	err = d.Load(reportRecord, &r)
	d.Close()
	if errors.Is(err, fs.ErrNotExist) {
		return errors.New("nothing has been applied on this machine yet")
	}
	if err != nil {
		return err
	}
	b := r.Briefing()
	if err := e.print(b, func(out io.Writer) { fmt.Fprint(out, b.Text()) }); err != nil {
		return err
	}
	return statusOf(b.Outcome)
}
