package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/proto/textfile"
)

func (a *app) erasureCmd() *cobra.Command {
	c := groupCmd("erasure", "Follow disk erasures, and save and verify their certificates",
		`"muster disk erase", "muster node erase" and the --erase option of removals create one
erasure for each disk. They are kept after the disk and the node have left. ERASURE is
an ID, an ID prefix, or the serial number or WWN of a disk, which selects its newest erasure.`,
		a.erasureLs(), a.erasureShow(), a.erasureCancel(), a.erasureCertificate(), a.erasureVerify())
	return a.complete(c, completeErasures, "ERASURE")
}

func (a *app) erasureLs() *cobra.Command {
	var filter api.ErasureFilter
	c := &cobra.Command{
		Use:   "ls",
		Short: "List erasures, newest first",
		Example: `  muster erasure ls
  muster erasure ls --state failed`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			all, err := api.All(c.Context(), f.Erasures, filter)
			if err != nil {
				return err
			}
			return a.printResult(all, func(w io.Writer) {
				if len(all) == 0 {
					fmt.Fprintln(a.stderr, "no erasures found")
					return
				}
				rows := make([][]string, len(all))
				for i, e := range all {
					rows[i] = []string{e.ID, listedNodeTitle(e.NodeID, e.NodeName), erasedDiskName(e.Disk), a.relativeTime(&e.ApprovedAt), string(e.State), sanitize(e.Summary())}
				}
				printTable(w, []string{"ERASURE", "NODE", "DISK", "APPROVED", "STATE", "DETAIL"}, rows)
			})
		}),
	}
	choiceVar(c, &filter.State, "state", "", "filter by state", api.ErasureStates...)
	c.Flags().StringVar(&filter.Search, "search", "", "filter by text in the ID, the disk's serial number or WWN, or the node's name")
	return c
}

func (a *app) erasureShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show ERASURE",
		Short: "Show an erasure's progress or result",
		Example: `  muster erasure show S4EVNX0R
  muster erasure show S4EVNX0R --wait`,
		Annotations: trait.Set(trait.Async),
		RunE: withResolved(a, findErasure, func(c *cobra.Command, f fleet, e api.Erasure) error {
			if a.shared.wait {
				if err := a.waitUntil(c.Context(), erasureSucceeds(f, &e)); err != nil {
					return err
				}
			}
			return a.printResult(e, func(w io.Writer) {
				fields := []string{"erasure", e.ID, "state", string(e.State) + ": " + sanitize(e.Summary()), "node", listedNodeTitle(e.NodeID, e.NodeName),
					"disk", sanitize(describeErasedDisk(e.ErasurePlan)), "approved", formatApproval(e.ApprovedAt, e.ApprovedBy, e.Reason)}
				if e.Deadline != nil {
					fields = append(fields, "times out", a.relativeTime(e.Deadline))
				}
				if e.State == api.ErasureErased {
					fields = append(fields, erasureResultFields(*e.Result)...)
				}
				a.printFields(w, fields...)
			})
		}),
	}
}

func formatApproval(at time.Time, by, reason string) string {
	return sanitize(strings.TrimSuffix(at.UTC().Format(time.RFC3339)+" by "+by+": "+reason, ": "))
}

func erasureResultFields(r api.ErasureResult) []string {
	fields := []string{
		"method", sanitize(strings.TrimSuffix(string(r.Method)+", "+r.Technique, ", ")),
		"category", sanitize(string(r.Category)) + " (NIST SP 800-88)",
		"read back", sanitize(formatSize(r.Verification.BytesRead) + " of " + cmp.Or(r.Verification.Found, "data")),
	}
	if r.Resumed > 0 {
		fields = append(fields, "resumed", api.Times(r.Resumed))
	}
	for _, note := range r.Notes {
		fields = append(fields, "note", sanitize(note))
	}
	return fields
}

func (a *app) erasureCancel() *cobra.Command {
	var r api.CancelErasureRequest
	c := &cobra.Command{
		Use:   "cancel ERASURE",
		Short: "Cancel an erasure that has not started",
		Long: `Cancel an erasure that has not started. The disk keeps its data. A removal that was
requested along with the erasure continues; "muster disk keep" cancels both. If the
whole machine is being erased, the erasures of all its disks end.

With --force, a running erasure is abandoned and counts as failed. The agent stops at its
next report, but a drive that is erasing itself may continue.`,
		Example:     `  muster erasure cancel S4EVNX0R`,
		Annotations: trait.Set(trait.Previewable),
		RunE: withResolved(a, findErasure, func(c *cobra.Command, f fleet, e api.Erasure) error {
			change := pendingChange{action: "cancel the erasure of disk " + erasedDiskName(e.Disk)}
			if e.WholeMachine {
				change.action += " and the other disks of its machine"
			}
			change.request = func(ctx context.Context) error { return errorOf(f.CancelErasure(ctx, e.ID, r)) }
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			e, err := f.CancelErasure(c.Context(), e.ID, r)
			if err != nil {
				return err
			}
			return a.printResult(e, func(w io.Writer) {
				fmt.Fprintf(w, "erasure %s: %s\n", e.ID, sanitize(e.Problem))
				if e.WholeMachine {
					fmt.Fprintf(w, "the erasures of its machine's other disks have ended too; see muster node show %s\n", e.NodeID)
				}
			})
		}),
	}
	c.Flags().BoolVar(&r.Force, "force", false, "abandon the erasure if it is running, which leaves the disk partly erased")
	return c
}

func (a *app) erasureCertificate() *cobra.Command {
	return &cobra.Command{
		Use:   "certificate ERASURE",
		Short: "Print the signed certificate of a verified erasure",
		Long: `Print the certificate of a verified erasure, as JSON that the fleet's current CA has
signed. An erasure that failed or was not verified has none.`,
		Example: `  muster erasure certificate S4EVNX0R > S4EVNX0R.json`,
		RunE: withResolved(a, findErasure, func(c *cobra.Command, f fleet, e api.Erasure) error {
			signed, err := f.ErasureCertificate(c.Context(), e.ID)
			if err != nil {
				return err
			}
			_, err = io.WriteString(a.stdout, signed.Document) // in any output format, because it is signed
			return err
		}),
	}
}

func (a *app) erasureVerify() *cobra.Command {
	return &cobra.Command{
		Use:   "verify FILE",
		Short: "Verify a certificate of erasure offline",
		Long: `Verify that a saved certificate of erasure is unaltered and was signed by the fleet's CA,
and print what it states. This contacts no control plane and needs no login. The CA's
certificate comes from --ca or MUSTER_CA, or else from the current context.`,
		Example: `  muster erasure verify S4EVNX0R.json --ca ca.pem`,
		RunE: func(_ *cobra.Command, args []string) error {
			signed, err := textfile.From(os.ReadFile(a.abs(args[0])))
			if err != nil {
				return fmt.Errorf("cannot read the certificate of erasure: %w", err)
			}
			ca, err := a.readOfflineCA()
			if err != nil {
				return err
			}
			c, err := erasure.Verify(signed, ca)
			if err != nil {
				return fmt.Errorf("cannot verify %s: %w", args[0], err)
			}
			return a.printResult(c, func(w io.Writer) {
				fmt.Fprintln(w, "the certificate is valid")
				a.printFields(w, append([]string{
					"disk", sanitize(c.Result.Disk.Describe()) + " (" + formatSize(c.Result.Disk.Size) + ")",
					"machine", sanitize(api.NodeTitle(c.Machine.ID, c.Machine.Hostname, c.Machine.Serial)),
					"approved", formatApproval(c.ApprovedAt, c.ApprovedBy, c.Reason),
					"erased", c.IssuedAt.UTC().Format(time.RFC3339),
				}, erasureResultFields(c.Result)...)...)
			})
		},
	}
}

// readOfflineCA returns the CA's certificate without requiring a URL or a valid session.
func (a *app) readOfflineCA() ([]byte, error) {
	if path := cmp.Or(a.caFlag, a.getenv("MUSTER_CA")); path != "" {
		ca, err := textfile.From(os.ReadFile(a.abs(path)))
		if err != nil {
			return nil, usagef("cannot read the CA certificate: %v", err)
		}
		return ca, nil
	}
	name, _, err := a.selectedContext()
	if err != nil {
		return nil, err
	}
	saved, err := a.loadContext(name)
	if err == nil && saved.CA == "" {
		err = usagef("--ca is required: the certificate of the CA that signed the certificate of erasure")
	}
	return []byte(saved.CA), err
}

func completeErasures(ctx context.Context, f fleet, _ completionRequest) (words []string, err error) {
	all, err := api.All(ctx, f.Erasures, api.ErasureFilter{})
	for _, e := range all {
		words = append(words, aliasCandidates(string(e.State), erasedDiskName(e.Disk), e.ID)...)
	}
	return words, err
}
