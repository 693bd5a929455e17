// Package auditcmd implements the commands that read the fleet's history: audit and events.
package auditcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/sys/ctxtime"
)

// Audit returns the command "muster audit".
func Audit(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("audit", "View, verify and export the audit log",
		`Every change writes an audit entry in the same transaction, and refused requests
are recorded too. Each entry contains the hash of the previous one, and musterd
signs checkpoints of that chain, so modified or removed entries can be detected.`,
		auditLs(a), auditVerify(a), auditExport(a), auditCheckpoint(a))
	return a.Complete(c, completeSubjects, "--subject")
}

func auditLs(a *cmdutil.App) *cobra.Command {
	var filter api.AuditFilter
	var after int64
	var follow bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List audit entries, oldest first",
		Long: `List audit entries, oldest first. Without --after, shows the most recent entries,
up to --limit. Use --follow to stream new entries, and "muster audit export" to read
archived ones. A subject, actor or kind that does not exist is an error.`,
		Example: `  muster audit ls
  muster audit ls --subject registration/4c4c4544-0043-5810-8032-b8c04f503533
  muster audit ls --subject web1
  muster audit ls --kind node.quiesce --actor ada
  muster audit ls --kind request.refused
  muster audit ls --follow`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if filter.NewestFirst = !c.Flags().Changed("after"); !filter.NewestFirst {
				filter.After = api.AfterSeq(after).After
			}
			page, err := f.Audit(c.Context(), filter)
			if err != nil {
				return err
			}
			es := page.Items
			if filter.NewestFirst {
				slices.Reverse(es)
			}
			if follow || a.Flags.Watch {
				return followAudit(c.Context(), a, f, filter, es)
			}
			return cmdutil.List[api.AuditEntry]{
				Columns: []string{"SEQ", "AT (UTC)", "ACTOR", "ACTION", "SUBJECT", "DETAIL"},
				Row: func(e api.AuditEntry) []any {
					return []any{e.Seq, e.At.UTC().Format(time.DateTime), e.Actor, e.Action, e.Subject, cmdutil.Plain(formatAuditDetail(e))}
				},
			}.Print(a, es)
		}),
	}
	f := c.Flags()
	cmdutil.NumberVar(f, &after, "after", 0, 0, cmdutil.MaxSeq, "start after this sequence number instead of showing the most recent entries")
	f.StringVar(&filter.Subject, "subject", "", "filter by subject: a name such as web1, or node/NAME, module/NAME, boot-record/MAC, …")
	f.StringVar(&filter.Kind, "kind", "", "filter by type of subject, optionally with an action: node, node.quiesce, …")
	f.StringVar(&filter.Actor, "actor", "", "filter by actor: an operator, a node, the ID of a key, or system")
	cmdutil.NumberVar(f, &filter.Limit, "limit", api.DefaultPageSize, 1, api.MaxPageSize, "maximum number of entries; use muster audit export for all of them")
	f.BoolVarP(&follow, "follow", "f", false, "stream new entries until interrupted")
	return c
}

// formatAuditDetail returns an entry's detail, truncated to 80 characters.
func formatAuditDetail(e api.AuditEntry) string {
	s := display.Clean(string(e.Detail))
	var refusal struct {
		Source, Claimed, Reason string
		Count                   int64
	}
	if api.IsRefusalSubject(e.Subject) && json.Unmarshal(e.Detail, &refusal) == nil && refusal.Reason != "" {
		if refusal.Claimed != "" {
			refusal.Source += " as " + refusal.Claimed
		}
		s = display.Clean(fmt.Sprintf("%s from %s: %s", api.Times(refusal.Count), refusal.Source, refusal.Reason))
	}
	if s == "{}" || s == "null" {
		return ""
	}
	return display.Truncate(s, 80)
}

// followWait is the duration of one long poll for new entries.
const followWait = 25 * time.Second

// followAudit prints es and then streams later entries. It retries while the control
// plane restarts, without skipping or repeating an entry.
func followAudit(ctx context.Context, a *cmdutil.App, f api.Fleet, filter api.AuditFilter, es []api.AuditEntry) error {
	filter.NewestFirst, filter.Wait = false, followWait
	for failed := 0; ; {
		for _, e := range es {
			if err := printAuditEntry(ctx, a, f, e); err != nil {
				return err
			}
			filter.Paging = api.AfterSeq(e.Seq)
		}
		filter.Limit = api.MaxPageSize
		page, err := f.Audit(ctx, filter)
		es = page.Items
		switch {
		case ctx.Err() != nil:
			return nil // An interrupt is the normal way to stop following.
		case err == nil:
			failed = 0
			continue
		case !cmdutil.IsTransient(err):
			return err
		}
		if failed++; failed == 1 {
			fmt.Fprintf(a.Stderr, "connection lost; resuming after entry %s (%v)\n", cmp.Or(filter.After, "0"), err)
		}
		if ctxtime.Sleep(ctx, cmdutil.RetryDelay(failed)) != nil {
			return nil
		}
	}
}

func printAuditEntry(ctx context.Context, a *cmdutil.App, f api.Fleet, e api.AuditEntry) error {
	if a.Structured() {
		return a.WriteStreamItem(a.Stdout, e)
	}
	_, err := fmt.Fprintf(a.Stdout, "%d  %s  %s  %s  %s  %s\n", e.Seq, e.At.UTC().Format(time.DateTime),
		a.FormatActor(ctx, f, e.Actor), a.Colorize(cmdutil.Bold, e.Action), a.FormatSubject(ctx, f, e.Subject), formatAuditDetail(e))
	return err
}

// completeSubjects completes the subjects of audit entries and events.
func completeSubjects(ctx context.Context, f cmdutil.Fleet, now cmdutil.CompletionRequest) ([]string, error) {
	var all []string
	for _, x := range []struct {
		kind string
		list cmdutil.Completer
	}{{"node/", cmdutil.CompleteNodes}, {"registration/", cmdutil.CompleteMachines}, {"boot-record/", cmdutil.CompleteNICs}, {"disk/", cmdutil.CompleteDisks}, {"placement/", cmdutil.CompletePlacements}, {"module/", cmdutil.CompleteModules}} {
		words, err := x.list(ctx, f, now)
		if err != nil {
			return nil, err
		}
		for _, w := range words {
			if name, _, _ := strings.Cut(w, "\t"); x.kind == "module/" || x.kind == "boot-record/" || len(name) == 36 {
				all = append(all, x.kind+w)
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
