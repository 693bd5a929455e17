package host

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// ownedCommand lists the resources that the agent manages.
func ownedCommand(_ context.Context, e *env) error {
	dir := stateDir
	if err := e.parseFlags("owned", func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
	}); err != nil {
		return err
	}
	s, err := openStore(dir)
	if err != nil {
		return err
	}
	defer s.close()
	all := s.ledger.All()
	return e.print(all, func(out io.Writer) {
		if s.ledger.Lost != "" {
			fmt.Fprintf(out, "part of the agent's ledger of managed resources is lost: %s\n", s.ledger.Lost)
		}
		t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
		fmt.Fprintln(t, "RESOURCE\tORIGIN\tSINCE\tGENERATION\tORIGINAL")
		for _, o := range all {
			generation := fmt.Sprint(o.Generation)
			if o.Local {
				generation = "local"
			}
			fmt.Fprintf(t, "%s\t%s\t%s\t%s\t%s\n", o.Ref, o.OriginText(), o.Since.Local().Format(time.DateTime), generation, o.Original)
		}
		t.Flush()
	})
}

// restoreCommand restores the original of an adopted resource and stops managing it.
func restoreCommand(_ context.Context, e *env) error {
	dir := stateDir
	args, err := e.flagsAndArgs("restore", "RESOURCE", 1, func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
	})
	if err != nil {
		return err
	}
	s, err := openStoreToChange(dir)
	if err != nil {
		return err
	}
	defer s.close()
	ref := resource.ParseRef(args[0])
	o, known := s.ledger.Get(ref)
	switch {
	case !known:
		return fmt.Errorf("%s is not managed by the agent; run `muster-host owned` to list managed resources", ref)
	case o.OriginalLost:
		return fmt.Errorf("cannot restore %s: its original was lost with the agent's state; restore it from your own backup", ref)
	case o.Origin != resource.OriginAdopted:
		return fmt.Errorf("cannot restore %s: it was %s, not adopted, so there is no original", ref, o.Origin)
	}
	// The declaration may say "resolve: take", which lets the agent overwrite the resource. Mark that as
	// overruled by the operator, or the next apply would undo the restore.
	if h, err := s.loadState(); err != nil {
		o.Overruled = true // the saved declaration is unreadable and might resolve the conflict with "take"
	} else if h.Declaration != nil {
		r := h.Declaration.Find(ref)
		o.Overruled = r != nil && r.Resolve == resource.ResolveTake
	}
	drivers, err := e.linuxMachine().Resources(context.Background(), s.dir.Originals())
	if err != nil {
		return err
	}
	defer drivers.Close()
	// With either flag, Remove could return without restoring the original.
	o.Exclusive, o.GivenUp = false, false
	line := agent.Remove(o, drivers, false)
	if line.CanGiveUp { // Remove sets this if it has failed
		return fmt.Errorf("%s: %s", ref, line.Reason)
	}
	// From now on the resource is unmanaged, whatever is declared.
	o.Origin = resource.OriginFound
	o.Conflict = false
	o.Resolved = resource.ResolveKeep
	if err := errors.Join(drivers.Sync(), s.ledger.Write(o), s.ledger.Sync()); err != nil {
		return err
	}
	return e.print(line, func(out io.Writer) { fmt.Fprintf(out, "restored the original %s; it is no longer managed\n", ref) })
}

// adoptCommand implements "muster-host adopt resolve". When an existing resource conflicts with its
// declaration, the operator chooses whether the agent overwrites it (take) or leaves it (keep). The command
// then applies the declaration with that choice.
func adoptCommand(_ context.Context, e *env) error {
	dir, file := stateDir, ""
	switch {
	case len(e.args) > 0 && e.args[0] == "resolve":
		e.args = e.args[1:]
	case len(e.args) == 0 || !strings.HasPrefix(e.args[0], "-"):
		fmt.Fprintf(e.err, "usage: muster-host %s [flags]\n", helpTexts["adopt resolve"].synopsis)
		return exitStatus(exitUsage)
	}
	args, err := e.flagsAndArgs("adopt resolve", "arguments: RESOURCE take|keep", 2, func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
		f.StringVar(&file, "file", "", "the declaration file that contains the resource, if it was applied locally")
	})
	if err != nil {
		return err
	}
	ref, resolution := resource.ParseRef(args[0]), resource.Resolution(args[1])
	if resolution != resource.ResolveTake && resolution != resource.ResolveKeep {
		fmt.Fprintf(e.err, "muster-host adopt resolve: the resolution must be take or keep, not %q\n", args[1])
		return exitStatus(exitUsage)
	}
	s, err := openStore(dir)
	if err != nil {
		return err
	}
	w, err := e.resolutionWork(s, ref, file)
	closeErr := s.close()
	if err := cmp.Or(err, closeErr); err != nil {
		return err
	}
	w.Resolve = map[resource.Ref]resource.Resolution{ref: resolution}
	return e.applyAndPrint(dir, w)
}

// resolutionWork checks that ref has a conflict, and returns the work that the agent must do to resolve
// it. The work is to apply the local declaration in the named file or, if the name is "", the control
// plane's declaration.
func (e *env) resolutionWork(s *store, ref resource.Ref, file string) (agent.Work, error) {
	w := agent.Work{Trigger: "local", Version: api.Build, Local: file != ""}
	if o, known := s.ledger.Get(ref); !known || (!o.Conflict && o.Resolved == "") {
		return w, fmt.Errorf("%s has no conflict; run `muster-host owned` to list conflicts", ref)
	}
	if file != "" {
		d, err := e.loadDeclaration(file)
		if err != nil {
			return w, err
		}
		if d.Find(ref) == nil {
			return w, fmt.Errorf("%s does not declare %s", file, ref)
		}
		w.Declaration = &d
		return w, nil
	}
	h, err := s.loadState()
	if err != nil {
		return w, err
	}
	w.Declaration = declarationToApply(h)
	if w.Declaration == nil || w.Declaration.Find(ref) == nil {
		return w, fmt.Errorf("%s is not in the control plane's declaration; use --file to name the file that declares it", ref)
	}
	return w, nil
}
