package cli

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/sys/ctxtime"
)

func (a *app) auditCmd() *cobra.Command {
	return groupCmd("audit", "View, verify and export the audit log",
		`Every change writes an audit entry in the same transaction. Each entry contains
the hash of the previous one, so modified or removed entries can be detected.`,
		a.auditLs(), a.auditVerify(), a.auditExport())
}

func (a *app) auditLs() *cobra.Command {
	var filter api.AuditFilter
	var after int64
	var follow bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List audit entries, oldest first",
		Long: `List audit entries, oldest first. Without --after, shows the most recent entries,
up to --limit. Use --follow to stream new entries.`,
		Example: `  muster audit ls
  muster audit ls --subject registration/4c4c4544-0043-5810-8032-b8c04f503533
  muster audit ls --kind node.quiesce --actor operator:ada
  muster audit ls --kind request.refused
  muster audit ls --follow`,
		Args: exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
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
			if follow || a.shared.watch {
				return a.followAudit(c.Context(), f, filter, es)
			}
			return a.printResult(nonNil(es), func(w io.Writer) {
				rows := make([][]string, len(es))
				for i, e := range es {
					rows[i] = []string{fmt.Sprint(e.Seq), e.At.UTC().Format(time.DateTime), sanitize(e.Actor), sanitize(e.Action), sanitize(e.Subject), formatAuditDetail(e)}
				}
				printTable(w, []string{"SEQ", "AT (UTC)", "ACTOR", "ACTION", "SUBJECT", "DETAIL"}, rows)
			})
		}),
	}
	f := c.Flags()
	numberVar(f, &after, "after", 0, 0, maxSeq, "start after this sequence number instead of showing the most recent entries")
	f.StringVar(&filter.Subject, "subject", "", "filter by subject: registration/UUID, node/ID, boot-record/MAC, …")
	f.StringVar(&filter.Kind, "kind", "", "filter by type of subject, optionally with an action: node, node.quiesce, …")
	f.StringVar(&filter.Actor, "actor", "", "filter by actor: operator:NAME, key:ID, node:ID, system, …")
	numberVar(f, &filter.Limit, "limit", api.DefaultPageSize, 1, api.MaxPageSize, "maximum number of entries; use muster audit export for all of them")
	f.BoolVarP(&follow, "follow", "f", false, "stream new entries until interrupted")
	return c
}

// formatAuditDetail returns an entry's detail, truncated to 80 characters.
func formatAuditDetail(e api.AuditEntry) string {
	s := sanitize(string(e.Detail))
	var refusal struct {
		Source, Claimed, Reason string
		Count                   int64
	}
	if api.IsRefusalSubject(e.Subject) && json.Unmarshal(e.Detail, &refusal) == nil && refusal.Reason != "" {
		if refusal.Claimed != "" {
			refusal.Source += " as " + refusal.Claimed
		}
		s = sanitize(fmt.Sprintf("%s from %s: %s", api.Times(refusal.Count), refusal.Source, refusal.Reason))
	}
	if s == "{}" || s == "null" {
		return ""
	}
	if r := []rune(s); len(r) > 80 {
		return string(r[:79]) + "…"
	}
	return s
}

// followWait is the duration of one long poll for new entries.
const followWait = 25 * time.Second

// followAudit prints es and then streams later entries. It retries while the control
// plane restarts, without skipping or repeating an entry.
func (a *app) followAudit(ctx context.Context, f api.Fleet, filter api.AuditFilter, es []api.AuditEntry) error {
	filter.NewestFirst, filter.Wait = false, followWait
	for failed := 0; ; {
		for _, e := range es {
			if err := a.printAuditEntry(ctx, f, e); err != nil {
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
		case !isTransient(err):
			return err
		}
		if failed++; failed == 1 {
			fmt.Fprintf(a.stderr, "connection lost; resuming after entry %s (%v)\n", cmp.Or(filter.After, "0"), err)
		}
		if ctxtime.Sleep(ctx, retryDelay(failed)) != nil {
			return nil
		}
	}
}

func (a *app) printAuditEntry(ctx context.Context, f api.Fleet, e api.AuditEntry) error {
	if a.structuredOutput() {
		return a.writeStreamItem(a.stdout, e)
	}
	_, err := fmt.Fprintf(a.stdout, "%d  %s  %s  %s  %s  %s\n", e.Seq, e.At.UTC().Format(time.DateTime),
		a.formatActor(ctx, f, e.Actor), a.colorize(bold, sanitize(e.Action)), a.formatSubject(ctx, f, e.Subject), formatAuditDetail(e))
	return err
}

func (a *app) auditVerify() *cobra.Command {
	var file string
	var known audit.Known
	c := &cobra.Command{
		Use:   "verify",
		Short: "Verify the audit log's hash chain",
		Long: `Verify the hash chain from its first entry. This detects entries that were
changed, moved, added or removed, and a truncated log. If the chain is broken, the
command names the first bad entry and exits with code 1.

The chain alone cannot detect that someone with write access to the database has
rewritten all of it, or truncated it along with the record of its end. To guard
against that, store the printed head hash somewhere else. Every later export must
contain an entry with that hash.

--file verifies an export offline, without a control plane or credentials. Pass a
saved hash with --head to detect an export that was truncated at a line boundary or
rewritten from some entry on. To verify a partial export, pass the --after that it
was created with. An export filtered by --subject has gaps and cannot be verified.`,
		Example: `  muster audit verify
  muster audit verify --file audit.jsonl
  muster audit verify --file audit.jsonl --head "$(cat head.2026-11)"
  cat audit.jsonl new.jsonl | muster audit verify --file -`,
		Args: exactArgs(),
		RunE: func(c *cobra.Command, _ []string) error {
			if file != "" {
				return a.verifyFile(file, known)
			}
			if known != (audit.Known{}) {
				return usagef("--head and --after require --file")
			}
			f, err := a.connect(c.Context())
			if err != nil {
				return err
			}
			v, err := f.VerifyAudit(c.Context())
			if err != nil {
				return err
			}
			return a.printAuditVerdict(v, v, fmt.Sprintf("audit chain verified: %s, head %s", api.Count(v.VerifiedTo, "entry", "entries"), v.Head))
		},
	}
	f := c.Flags()
	f.StringVar(&file, "file", "", "export file to verify, or - for standard input")
	f.StringVar(&known.Head, "head", "", "with --file: a hash from an earlier verify that the export must contain")
	numberVar(f, &known.After, "after", 0, 0, maxSeq, "with --file: sequence number that the export starts after")
	return c
}

func (a *app) verifyFile(file string, known audit.Known) error {
	if known.After < 0 {
		return usagef("--after must be a sequence number, not %d", known.After)
	}
	if known.Head != "" && !isHash(known.Head) {
		return usagef("--head must be 64 hexadecimal digits, as printed by muster audit verify")
	}
	in := a.stdin
	if file != "-" {
		f, err := os.Open(a.abs(file))
		if err != nil {
			return err
		}
		defer f.Close()
		in = f
	}
	v, err := audit.VerifyFile(in, known)
	if err != nil {
		return fmt.Errorf("reading the export: %w", err)
	}
	return a.printAuditVerdict(v, v.AuditVerdict, fmt.Sprintf("audit chain verified: entries %d to %d, head %s", v.VerifiedFrom, v.VerifiedTo, v.Head))
}

func isHash(s string) bool {
	b, err := hex.DecodeString(s)
	return err == nil && len(b) == sha256.Size && s == strings.ToLower(s)
}

// printAuditVerdict prints the result of a verification and returns an error if the
// chain is broken.
func (a *app) printAuditVerdict(whole any, v api.AuditVerdict, good string) error {
	if err := a.printResult(whole, func(w io.Writer) {
		if v.OK {
			fmt.Fprintln(w, good)
		}
	}); err != nil {
		return err
	}
	switch {
	case v.OK:
		return nil
	case v.BrokenAt == 0:
		return fmt.Errorf("the audit chain does not match the saved head: %s", v.Reason)
	}
	return fmt.Errorf("the audit chain is broken at entry %d: %s", v.BrokenAt, v.Reason)
}

func (a *app) auditExport() *cobra.Command {
	var filter api.AuditFilter
	var after int64
	var out string
	c := &cobra.Command{
		Use:   "export",
		Short: "Export the audit log as JSON lines",
		Long: `Export audit entries as JSON lines, including their hashes, so that "muster audit
verify --file" can verify them offline. Consecutive exports made with --after can be
concatenated into one file.`,
		Example: `  muster audit export > audit.jsonl
  muster audit export --after 1200 --file new.jsonl`,
		Args: exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) (err error) {
			w := a.stdout
			if out != "" && out != "-" {
				var file *os.File
				if file, err = os.OpenFile(a.abs(out), os.O_CREATE|os.O_WRONLY|os.O_EXCL, 0o600); err != nil {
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
			n, head, err := exportAudit(c.Context(), f, filter, w)
			switch {
			case err != nil:
			case n == 0 || filter.Subject != "":
				fmt.Fprintf(a.stderr, "%s\n", api.Count(n, "entry", "entries"))
			default:
				fmt.Fprintf(a.stderr, "%s, head %s: store this hash separately from the file\n", api.Count(n, "entry", "entries"), head)
			}
			return err
		}),
	}
	f := c.Flags()
	numberVar(f, &after, "after", 0, 0, maxSeq, "export only entries after this sequence number")
	f.StringVar(&filter.Subject, "subject", "", "filter by subject: registration/UUID, node/ID, boot-record/MAC, …")
	f.StringVar(&out, "file", "", "write to this file, which must not exist")
	return c
}

// exportAudit writes every matching entry to w. It returns their number and the hash of
// the last one.
func exportAudit(ctx context.Context, f api.AuditService, filter api.AuditFilter, w io.Writer) (n int, head string, err error) {
	for e, err := range api.Each(ctx, f.Audit, filter) {
		var line []byte
		if err == nil {
			line, err = audit.Line(e)
		}
		if err == nil {
			_, err = w.Write(line)
		}
		if err != nil {
			return n, head, err
		}
		n, head = n+1, e.Hash
	}
	return n, head, nil
}
