// Package auditcmd implements the commands that read the audit log.
package auditcmd

import (
	"context"
	"fmt"
	"io"
	"math"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/checkpoint"
)

// Audit returns the command "muster audit".
func Audit(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("audit", "View, verify and export the audit log",
		`Every change writes an audit entry in the same transaction, and refused requests
are recorded too. Each entry contains the hash of the previous one, and musterd
signs checkpoints of that chain, so modified or removed entries can be detected.`,
		auditLs(a), auditVerify(a), auditExport(a))
	return a.Complete(cmdutil.WithRare(c, auditCheckpoint(a)), completeSubjects, "--subject")
}

// completeSubjects completes the subjects of audit entries, such as node/ID or module/NAME.
func completeSubjects(ctx context.Context, f cmdutil.Fleet, req cmdutil.CompletionRequest) ([]string, error) {
	const uuidLength = 36
	subjectTypes := []struct {
		prefix   string
		complete cmdutil.Completer
		onlyIDs  bool // offer only the UUIDs among the completions, and no aliases such as hostnames
	}{
		{"node/", cmdutil.CompleteNodes, true},
		{"registration/", cmdutil.CompleteMachines, true},
		{"boot-record/", cmdutil.CompleteNICs, false},
		{"disk/", cmdutil.CompleteDisks, true},
		{"placement/", cmdutil.CompletePlacements, true},
		{"module/", cmdutil.CompleteModules, false},
	}
	var all []string
	for _, t := range subjectTypes {
		words, err := t.complete(ctx, f, req)
		if err != nil {
			return nil, err
		}
		for _, w := range words {
			name, _, _ := strings.Cut(w, "\t") // a description follows the tab
			if !t.onlyIDs || len(name) == uuidLength {
				all = append(all, t.prefix+w)
			}
		}
	}
	return all, nil
}

func auditExport(a *cmdutil.App) *cobra.Command {
	var filter api.AuditFilter
	var after int64
	var out string
	c := &cobra.Command{
		Use:   "export",
		Short: "Export the audit log as JSON lines",
		Long: `Export audit entries, including archived ones, as JSON lines. The last line is a signed
checkpoint, so that "muster audit verify --file" can verify the export offline.
Consecutive exports made with --after can be concatenated into one file. An export
filtered by --subject has no checkpoint.`,
		Example: `  muster audit export > audit.jsonl
  muster audit export --after 1200 --file new.jsonl`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) (err error) {
			w := a.Stdout
			if out != "" && out != "-" {
				var file *os.File
				if file, err = os.OpenFile(a.Abs(out), os.O_CREATE|os.O_WRONLY|os.O_EXCL, 0o600); err != nil {
					return err
				}
				defer func() {
					if cerr := file.Close(); err == nil {
						err = cerr
					}
				}()
				w = file
			}
			filter.Paging = api.AfterSeq(after)
			summary, err := exportAudit(c.Context(), f, filter, w)
			if err != nil {
				return err
			}
			fmt.Fprintln(a.Stderr, display.Clean(summary))
			return nil
		}),
	}
	f := c.Flags()
	cmdutil.NumberVar(f, &after, "after", 0, 0, cmdutil.MaxSeq, "export only entries after this sequence number")
	f.StringVar(&filter.Subject, "subject", "", subjectUsage)
	f.StringVar(&out, "file", "", "write to this file, which must not exist")
	return c
}

// exportAudit writes the audit entries to w, followed by a signed checkpoint unless they are filtered
// by subject, and returns a one-line summary. If no valid checkpoint is available, it returns an error,
// but writes the entries first, because an investigation of that failure needs them.
func exportAudit(ctx context.Context, f api.AuditService, filter api.AuditFilter, w io.Writer) (summary string, _ error) {
	if filter.Subject != "" {
		n, err := exportEntries(ctx, f, filter, math.MaxInt64, w)
		return api.Count(n, "entry", "entries"), err
	}
	var end checkpoint.Checkpoint
	signed, signErr := f.AuditCheckpoint(ctx)
	if signErr == nil {
		end, signErr = audit.OpenCheckpoint(signed.Checkpoint, signed.PublicKey)
	}
	if signErr != nil {
		end.Seq = math.MaxInt64 // without a checkpoint to stop at, export every entry
	}
	n, err := exportEntries(ctx, f, filter, end.Seq, w)
	switch {
	case err != nil:
		return "", err
	case signErr != nil:
		return "", fmt.Errorf("exported %s without a checkpoint: %w", api.Count(n, "entry", "entries"), signErr)
	}
	summary = fmt.Sprintf("%s, head %s, signed by %s", api.Count(n, "entry", "entries"), end.Hash, signed.PublicKey)
	return summary, audit.WriteLine(w, signed)
}

// exportEntries writes the audit entries that match the filter, including archived ones, and returns how
// many it wrote. lastSeq is the highest sequence number to write.
func exportEntries(ctx context.Context, f api.AuditService, filter api.AuditFilter, lastSeq int64, w io.Writer) (n int, _ error) {
	filter.Archived = true
	for e, err := range api.Each(ctx, f.Audit, filter) {
		if err != nil {
			return n, err
		}
		if e.Seq > lastSeq {
			break
		}
		if err := audit.WriteLine(w, e); err != nil {
			return n, err
		}
		n++
	}
	return n, nil
}
