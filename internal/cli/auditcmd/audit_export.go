package auditcmd

import (
	"context"
	"fmt"
	"io"
	"math"
	"os"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/checkpoint"
)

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
			if err == nil {
				fmt.Fprintln(a.Stderr, display.Clean(summary))
			}
			return err
		}),
	}
	f := c.Flags()
	cmdutil.NumberVar(f, &after, "after", 0, 0, cmdutil.MaxSeq, "export only entries after this sequence number")
	f.StringVar(&filter.Subject, "subject", "", "filter by subject: a name such as web1, or node/NAME, module/NAME, boot-record/MAC, …")
	f.StringVar(&out, "file", "", "write to this file, which must not exist")
	return c
}

// exportAudit writes an export to w and describes it. If the control plane refuses to sign a
// checkpoint, the entries are still written: an investigation needs them most.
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
		end.Seq = math.MaxInt64
	}
	n, err := exportEntries(ctx, f, filter, end.Seq, w)
	switch {
	case err != nil:
		return "", err
	case signErr != nil:
		return "", fmt.Errorf("exported %s without a checkpoint: %w", api.Count(n, "entry", "entries"), signErr)
	}
	return fmt.Sprintf("%s, head %s, signed by %s", api.Count(n, "entry", "entries"), end.Hash, signed.PublicKey), audit.WriteLine(w, signed)
}

// exportEntries writes the matching entries up to last, and returns their number.
func exportEntries(ctx context.Context, f api.AuditService, filter api.AuditFilter, last int64, w io.Writer) (n int, _ error) {
	filter.Archived = true
	for e, err := range api.Each(ctx, f.Audit, filter) {
		if err != nil || e.Seq > last {
			return n, err
		}
		if err := audit.WriteLine(w, e); err != nil {
			return n, err
		}
		n++
	}
	return n, nil
}
