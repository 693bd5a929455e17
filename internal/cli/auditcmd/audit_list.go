package auditcmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/ctxtime"
)

const subjectUsage = "filter by a name: a machine's hostname, serial number or ID, a module, … or TYPE/NAME"

func auditLs(a *cmdutil.App) *cobra.Command {
	var filter api.AuditFilter
	var after int64
	var follow bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List, search or follow audit entries",
		Long: `List the newest audit entries that match all filters, with the newest last. A subject,
actor or kind that does not exist is an error. For one machine, "muster machine history"
is easier to read. Use "muster audit export" for archived entries.

The name of a machine also selects its disks, NICs and BMC. --actor also finds what muster
did at the actor's request, such as a rollout's reboot, and so does --people with --subject.

A time is an age (30m, 12h, 7d), a date or time in UTC (2026-11-30, 2026-11-30T14:00), or
RFC 3339. --until includes the day or minute that it names.

The table is cut to 120 columns. --output wide shows everything, with the sequence numbers
and with each action by its recorded name, which the filters use: quiesce for "drain started".
If the connection drops, --follow resumes without skipping or repeating an entry.`,
		Example: `  muster audit ls --people --since 24h
  muster audit ls --subject web1 --actor ada
  muster audit ls --search "kernel update" --since 2026-11-01 --until 2026-11-30
  muster audit ls --kind request.refused
  muster audit ls --follow`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			ctx := c.Context()
			filter.NewestFirst = !c.Flags().Changed("after")
			if !filter.NewestFirst {
				filter.After = api.AfterSeq(after).After
			}
			filter.WithNames = !a.Structured()
			if follow || a.Flags.Watch {
				return followAudit(ctx, a, f, filter)
			}
			entries, next, err := searchAudit(ctx, f, filter)
			if err != nil {
				return err
			}
			if err := printAuditTable(a, entries, next == ""); err != nil {
				return err
			}
			return warnIncomplete(ctx, a, f, filter, len(entries), next)
		}),
	}
	f := c.Flags()
	f.StringVar(&filter.Subject, "subject", "", subjectUsage)
	f.StringVar(&filter.Actor, "actor", "", "filter by who acted: an operator, a node, the ID of a key, or system")
	f.BoolVar(&filter.People, "people", false, "show only what operators did")
	f.StringVar(&filter.Search, "search", "", "filter by text in the action, the reason or another detail")
	f.StringVar(&filter.Kind, "kind", "", "filter by type of subject, optionally with an action: node, node.quiesce, …")
	f.StringVar(&filter.Since, "since", "", "omit entries before this `time`, such as 12h, 7d or 2026-11-30")
	f.StringVar(&filter.Until, "until", "", "omit entries after this `time`")
	cmdutil.NumberVar(f, &after, "after", 0, 0, cmdutil.MaxSeq, "start after this sequence number instead of showing the newest entries")
	cmdutil.NumberVar(f, &filter.Limit, "limit", api.DefaultPageSize, 1, api.MaxPageSize, "maximum number of entries; use muster audit export for all of them")
	f.BoolVarP(&follow, "follow", "f", false, "stream new entries until interrupted")
	cmdutil.FlagExcludes(c, "until", "follow")
	return c
}

// maxSearchPages limits the requests of one search. The control plane scans only part of the log for
// each page, so a search with few matches would otherwise page through the whole log.
const maxSearchPages = 20

// searchAudit returns up to filter.Limit matching entries, oldest first. next is the cursor at which
// the search stopped, or empty if the search reached the end of the log.
func searchAudit(ctx context.Context, f api.AuditService, filter api.AuditFilter) (entries []api.AuditEntry, next string, _ error) {
	for range maxSearchPages {
		page, err := f.Audit(ctx, filter)
		if err != nil {
			return nil, "", err
		}
		entries = append(entries, page.Items...)
		next = page.Next
		filter.After = next
		filter.Limit -= len(page.Items)
		if next == "" || filter.Limit <= 0 {
			break
		}
	}
	if filter.NewestFirst {
		slices.Reverse(entries)
	}
	return entries, next, nil
}

// warnIncomplete tells the user how to continue a search that stopped early. nextCursor is the cursor at
// which it stopped. Nothing is printed if the search reached the end of the log, or if it found
// filter.Limit entries and the user did not ask for a whole period with --since.
func warnIncomplete(ctx context.Context, a *cmdutil.App, f api.AuditService, filter api.AuditFilter, found int, nextCursor string) error {
	switch {
	case nextCursor == "" || found == filter.Limit && filter.Since == "":
		return nil
	case !filter.NewestFirst:
		fmt.Fprintf(a.Stderr, "later entries were not searched; continue with --after %s\n", nextCursor)
		return nil
	}
	// A backward search continues with --until, so look up the time of the entry at the cursor.
	older, err := f.Audit(ctx, api.AuditFilter{Paging: api.Paging{After: nextCursor, Limit: 1}, NewestFirst: true})
	for _, e := range older.Items {
		fmt.Fprintf(a.Stderr, "older entries were not searched; continue with --until %s\n", e.At.UTC().Format(time.RFC3339))
	}
	return err
}

// The maximum widths of the table's ACTOR and SUBJECT columns.
const (
	actorWidth   = 24
	subjectWidth = 32
)

// auditCells returns an entry's time, actor, action, subject and detail. Unless wide is set, the actor
// and the subject are shortened, and the action has its readable name instead of its recorded name.
func auditCells(e api.AuditEntry, wide bool) []string {
	actor, action, subject := audit.ActorName(e), e.Action, audit.SubjectName(e)
	if subjectType, id, found := strings.Cut(subject, "/"); !wide && found {
		// These types of subject are identified by a machine's hardware UUID, which has no short form.
		if !slices.Contains([]string{"registration", "machine-of", "power", "condition"}, subjectType) {
			id = api.ShortID(id)
		}
		subject = display.Truncate(subjectType+"/"+id, subjectWidth)
	}
	if !wide {
		actor, action = display.Truncate(actor, actorWidth), audit.ActionName(e)
	}
	return []string{e.At.UTC().Format(time.DateTime), actor, action, subject, audit.Summary(e)}
}

// printAuditTable prints entries as a table. searchedAll says whether the whole log was searched, which
// decides the message for an empty result.
func printAuditTable(a *cmdutil.App, entries []api.AuditEntry, searchedAll bool) error {
	wide := a.Output == "wide" || a.Output == "csv"
	list := cmdutil.List[api.AuditEntry]{Columns: []string{"TIME (UTC)", "ACTOR", "ACTION", "SUBJECT", "DETAIL"}, Empty: "no match so far"}
	list.Name = func(e api.AuditEntry) string { return fmt.Sprint(e.Seq) }
	if searchedAll {
		list.Empty = "no audit entry matches all of the filters; archived entries are not searched"
	}

	// The DETAIL column gets the width that the four columns before it, and their gaps, leave over.
	detailWidth := cmdutil.TableWidth
	for i, heading := range list.Columns[:4] {
		width := len(heading)
		for _, e := range entries {
			width = max(width, utf8.RuneCountInString(auditCells(e, wide)[i]))
		}
		detailWidth -= width + 2
	}

	if wide {
		list.Columns = slices.Insert(list.Columns, 0, "SEQ")
	}
	list.Row = func(e api.AuditEntry) []any {
		c := auditCells(e, wide)
		if wide {
			return []any{e.Seq, c[0], c[1], c[2], c[3], cmdutil.Plain(c[4])}
		}
		return []any{c[0], c[1], c[2], c[3], cmdutil.Plain(display.Truncate(c[4], detailWidth))}
	}
	return list.Print(a, entries)
}

// followWait is the duration of one long poll for new entries.
const followWait = 25 * time.Second

// followAudit prints the entries that filter selects, and then streams new entries until ctx is canceled.
// It retries while the control plane restarts, without skipping or repeating an entry.
func followAudit(ctx context.Context, a *cmdutil.App, f api.Fleet, filter api.AuditFilter) error {
	position := filter.After // the cursor after which streaming starts
	if filter.NewestFirst {
		// Split the log at its newest entry, whether or not that entry matches. The search goes backward
		// from there, including that entry, and the stream starts after it.
		newest, err := f.Audit(ctx, api.AuditFilter{Paging: api.Paging{Limit: 1}, NewestFirst: true})
		if err != nil {
			return err
		}
		for _, e := range newest.Items {
			position = api.AfterSeq(e.Seq).After
			filter.After = api.AfterSeq(e.Seq + 1).After
		}
	}
	entries, _, err := searchAudit(ctx, f, filter)
	if err != nil {
		return err
	}
	// After a forward search, or if the log was still empty above, stream from the last entry found.
	if len(entries) > 0 && (!filter.NewestFirst || position == "") {
		position = api.AfterSeq(entries[len(entries)-1].Seq).After
	}

	// Print each batch of entries, and long-poll for the next batch.
	filter.Paging = api.Paging{After: position, Limit: api.MaxPageSize}
	filter.NewestFirst = false
	filter.Wait = followWait
	for failed := 0; ; {
		for _, e := range entries {
			if err := printAuditEntry(a, e); err != nil {
				return err
			}
		}
		page, err := f.Audit(ctx, filter)
		entries = page.Items
		if len(entries) > 0 {
			filter.After = api.AfterSeq(entries[len(entries)-1].Seq).After
		}
		filter.After = cmp.Or(page.Next, filter.After)
		switch {
		case ctx.Err() != nil:
			return nil // An interrupt is the normal way to stop following.
		case err == nil:
			failed = 0
			continue
		case !cmdutil.IsTransient(err):
			return err
		}
		failed++
		if failed == 1 {
			fmt.Fprintf(a.Stderr, "connection lost; resuming after entry %s (%v)\n", cmp.Or(filter.After, "0"), err)
		}
		if ctxtime.Sleep(ctx, cmdutil.RetryDelay(failed)) != nil {
			return nil
		}
	}
}

func printAuditEntry(a *cmdutil.App, e api.AuditEntry) error {
	if a.Structured() {
		return a.WriteStreamItem(a.Stdout, e)
	}
	wide := a.Output == "wide"
	line := display.Clean(strings.TrimSpace(strings.Join(auditCells(e, wide), "  ")))
	if wide {
		line = fmt.Sprint(e.Seq, "  ", line)
	} else {
		line = display.Truncate(line, cmdutil.TableWidth)
	}
	_, err := fmt.Fprintln(a.Stdout, line)
	return err
}
