package host

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/rogpeppe/go-internal/diff"
	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/proto/textfile"
)

// maxDiffBytes is the size of the largest file that is shown as a diff.
const maxDiffBytes = 256 << 10

// applyFile implements "muster-host apply". It applies a local declaration alongside
// the one from the control plane.
func applyFile(_ context.Context, e *env) error {
	dir, dryRun := stateDir, false
	args, err := e.flagsAndArgs("apply", "FILE", 1, func(f *flag.FlagSet) {
		f.StringVar(&dir, "state", stateDir, "the agent's state directory")
		f.BoolVar(&dryRun, "dry-run", false, "show what would change without changing anything")
	})
	if err != nil {
		return err
	}
	d, err := e.loadDeclaration(args[0])
	if err != nil {
		return err
	}
	w := agent.Work{Declaration: &d, Trigger: "local", Version: api.Build, Local: true, DryRun: dryRun}
	return e.applyAndPrint(dir, w)
}

// loadDeclaration reads a local declaration from a file.
func (e *env) loadDeclaration(file string) (resource.Declaration, error) {
	text, err := e.readInput(file)
	if err != nil {
		return resource.Declaration{}, err
	}
	d, err := resource.Parse(file, text)
	if err != nil {
		return d, err
	}
	if d.Confirm != "" {
		return d, fmt.Errorf("%s: confirm: only a declaration from the control plane can be confirmed", file)
	}
	err = readSources(&d, file)
	return d, err
}

// readSources fills in the content of each file resource of d that names a source file. Sources are
// relative to the directory of the given file, from which d was read.
func readSources(d *resource.Declaration, file string) error {
	for _, r := range d.Resources {
		if r.File == nil || r.File.Source == "" {
			continue
		}
		if file == "-" {
			return fmt.Errorf("%s: source: cannot resolve a source when the declaration is read from standard input; "+
				"pass the declaration as a file", r.Ref())
		}
		text := new(strings.Builder)
		if err := copyFile(text, filepath.Join(filepath.Dir(file), r.File.Source)); err != nil {
			return fmt.Errorf("%s: %s: source: %w", file, r.Ref(), err)
		}
		r.File.SetContent(text.String())
	}
	return nil
}

// copyFile reads the whole named file into the builder, with a single allocation.
func copyFile(to *strings.Builder, name string) error {
	f, err := os.Open(name)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	to.Grow(int(info.Size()))
	_, err = io.Copy(to, f)
	return err
}

// readInput reads a declaration's text from a file, or from standard input if name is "-". It stops one
// byte after resource.MaxBytes, so that the parser can reject an input that is too large.
func (e *env) readInput(name string) ([]byte, error) {
	in := e.in
	b := new(bytes.Buffer)
	if name != "-" {
		f, err := os.Open(name)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		// Presize the buffer, since growing it would briefly double the memory.
		if info, err := f.Stat(); err == nil && info.Size() <= resource.MaxBytes {
			b = bytes.NewBuffer(make([]byte, 0, info.Size()+bytes.MinRead))
		}
		in = f
	}
	_, err := b.ReadFrom(io.LimitReader(in, resource.MaxBytes+1))
	if b.Len() > resource.MaxBytes {
		// Skip the conversion to UTF-8 below. It could shrink the truncated text below the limit, and so
		// hide the truncation.
		return b.Bytes(), err
	}
	return textfile.From(b.Bytes(), err)
}

// applyAndPrint applies w with the state directory dir, and prints the report. The worst outcome
// determines the exit status.
func (e *env) applyAndPrint(dir string, w agent.Work) error {
	defer limitMemory(w.Declaration)()
	threads := runtime.GOMAXPROCS(1) // the work is sequential, so more threads only add wakeups
	defer runtime.GOMAXPROCS(threads)
	open := openStoreToChange
	if w.DryRun {
		open = openStore
	}
	s, err := open(dir)
	if err != nil {
		return err
	}
	w.Names = e.templateValues(dir, w.Declaration)
	if w.Local {
		h, err := s.loadState()
		if err != nil {
			return errors.Join(err, s.close())
		}
		w.Saved = declarationToApply(h)
	}
	// The report is printed even after an error, because it shows what was changed.
	r, applyErr := s.apply(e, w)
	closeErr := s.close()
	printErr := e.print(r, func(out io.Writer) { printReport(out, r, w) })
	if err := cmp.Or(applyErr, closeErr, printErr); err != nil {
		return err
	}
	return statusOf(r.Outcome)
}

// declarationToApply returns the control plane's declaration, or nil, as the agent would apply it now.
func declarationToApply(h agent.PersistedState) *resource.Declaration {
	boot, _ := bootID() // an error is safe: without a boot ID, no placement starts that must never run twice
	return h.ToApply(boot)
}

// statusOf returns the exit status for an outcome, or nil for success.
func statusOf(o resource.Outcome) error {
	switch o {
	case resource.OutcomeFailed:
		return exitStatus(exitFailed)
	case resource.OutcomeKept, resource.OutcomeUnknown:
		return exitStatus(exitIncomplete)
	}
	return nil
}

// templateValues returns the node's facts and the declaration's values. It returns nil
// if the declaration has no templates.
func (e *env) templateValues(dir string, d *resource.Declaration) map[string]string {
	if !slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.File != nil && r.File.Template != "" }) {
		return nil
	}
	names := e.nodeFacts(dir)
	maps.Copy(names, d.Values)
	return names
}

// nodeFacts returns the facts available to every template. Unknown facts are empty.
func (e *env) nodeFacts(dir string) map[string]string {
	p := e.machine.Profile()
	names := map[string]string{
		"address":     linux.Address(),
		"arch":        p.Arch,
		"firmware":    p.Firmware,
		"kernel":      p.Kernel,
		"os":          p.OS,
		"os_codename": p.OSCodename,
		"os_version":  p.OSVersion,
		"hostname":    "",
		"node_id":     "",
		"server_uuid": "",
	}
	if h, err := os.Hostname(); err == nil {
		names["hostname"] = h
	}
	if f, err := e.machine.Facts(); err == nil {
		names["server_uuid"] = f.UUID
	}
	if id, err := credential.LoadIdentity(identityFile(dir)); err == nil {
		names["node_id"] = id.NodeID()
	}
	return names
}

// printReport prints every line that is not simply ok, followed by a summary.
func printReport(out io.Writer, r resource.Report, w agent.Work) {
	for _, l := range r.Lines {
		if l.Outcome == resource.OutcomeOK && l.Action == "" {
			continue
		}
		fmt.Fprint(out, l.Text())
		if w.DryRun || l.Outcome == resource.OutcomeKept {
			printDifferences(out, l, w)
		}
	}
	counts := r.CountOutcomes()
	var summary []string
	for _, o := range []resource.Outcome{
		resource.OutcomeOK, resource.OutcomeChanged, resource.OutcomeKept, resource.OutcomeUnknown, resource.OutcomeFailed,
	} {
		if n := counts[o]; n > 0 {
			summary = append(summary, fmt.Sprintf("%d %s", n, o))
		}
	}
	if len(summary) == 0 {
		summary = []string{"nothing is declared"}
	}
	label := "outcome"
	if w.DryRun {
		label = "would be"
	}
	fmt.Fprintf(out, "%s: %s (%s)\n", label, r.Outcome, strings.Join(summary, ", "))
}

// printDifferences prints a content change as a diff, and other fields as current and
// desired values.
func printDifferences(out io.Writer, l resource.Line, w agent.Work) {
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	for _, d := range l.Differences {
		if d.Field == resource.FieldContent {
			if text, shown := contentDiff(l.Ref, w); shown {
				t.Flush()
				out.Write(indent(text))
				continue
			}
		}
		if l.Action == resource.LineCreated {
			continue // every field of a new resource differs
		}
		fmt.Fprintf(t, "    %s\t%s\t→ %s\n", d.Field, cmp.Or(d.Is, "-"), d.Want)
	}
	t.Flush()
}

func indent(text []byte) []byte {
	var b bytes.Buffer
	for line := range bytes.Lines(text) {
		b.WriteString("    ")
		b.Write(line)
	}
	return b.Bytes()
}

// contentDiff returns a diff between a file and its declared content. It returns false
// for secret, downloaded, large or binary files, which are shown only by hash.
func contentDiff(ref resource.Ref, w agent.Work) ([]byte, bool) {
	r := w.Declaration.Find(ref)
	if r == nil || r.File == nil {
		return nil, false
	}
	if r.IsSecret() || r.File.URL != "" {
		return nil, false
	}
	want, err := r.File.Text(w.Names)
	if err != nil {
		return nil, false
	}
	if !isSmallText(want) {
		return nil, false
	}
	current, err := readForDiff(r.File.Path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) { // a missing file counts as empty
		return nil, false
	}
	if !isSmallText(string(current)) {
		return nil, false
	}
	unified := diff.Diff(r.File.Path, current, r.File.Path+" (declared)", []byte(want))
	_, text, _ := bytes.Cut(unified, []byte("\n")) // drop the first line, which repeats the file names
	return text, true
}

func isSmallText(content string) bool {
	return len(content) <= maxDiffBytes && resource.IsText(content)
}

// readForDiff reads up to maxDiffBytes+1 bytes of a regular file. It rejects other file
// types, which could be endless or block.
func readForDiff(name string) ([]byte, error) {
	f, err := os.OpenFile(name, os.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, fs.ErrInvalid
	}
	return io.ReadAll(io.LimitReader(f, maxDiffBytes+1))
}
