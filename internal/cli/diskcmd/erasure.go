package diskcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/proto/textfile"
)

func erasureCmd(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("erasure", "Follow disk erasures, and save and verify their certificates",
		`"muster disk erase", "muster machine erase" and the --erase option of removals create one
erasure for each disk. They are kept after the disk and the node have left. ERASURE is
an ID, an ID prefix, or the serial number or WWN of a disk, which selects its newest erasure.`,
		erasureLs(a), erasureShow(a), erasureCancel(a), erasureCertificate(a), erasureVerify(a))
	return a.Complete(c, completeErasures, "ERASURE", "ERASURE|MACHINE")
}

func erasureLs(a *cmdutil.App) *cobra.Command {
	var filter api.ErasureFilter
	c := &cobra.Command{
		Use:   "ls",
		Short: "List erasures, newest first",
		Example: `  muster disk erasure ls
  muster disk erasure ls --state failed`,
		RunE: cmdutil.List[api.Erasure]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.Erasure, error) {
				return api.All(ctx, f.Erasures, filter)
			},
			Columns: []string{"NODE", "DISK", "ERASURE", "APPROVED", "STATE", "DETAIL"},
			Row: func(e api.Erasure) []any {
				return []any{cmdutil.ListedNodeTitle(e.NodeID, e.NodeName), ErasedDiskName(e.Disk), api.ShortID(e.ID), e.ApprovedAt, e.State, e.Summary()}
			},
			Name:  func(e api.Erasure) string { return e.ID },
			Empty: "no erasures found",
		}.Run(a),
	}
	cmdutil.ChoiceVar(c, &filter.State, "state", "", "filter by state", api.ErasureStates...)
	c.Flags().StringVar(&filter.Search, "search", "", "filter by text in the ID, the disk's serial number or WWN, or the node's name")
	return c
}

func erasureShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show ERASURE",
		Short: "Show an erasure's progress or result",
		Example: `  muster disk erasure show S4EVNX0R
  muster disk erasure show S4EVNX0R --wait`,
		Annotations: trait.Set(trait.Async | trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, findErasure, func(c *cobra.Command, f cmdutil.Fleet, e api.Erasure) error {
			if a.Flags.Wait {
				if err := a.WaitUntil(c.Context(), erasureSucceeds(f, &e)); err != nil {
					return err
				}
			}
			return a.PrintResult(e, func(w io.Writer) {
				fields := []any{
					"erasure", e.ID,
					"state", string(e.State) + ": " + e.Summary(),
					"node", cmdutil.ListedNodeTitle(e.NodeID, e.NodeName),
					"disk", DescribeErasedDisk(e.ErasurePlan),
					"approved", formatApproval(e.ApprovedAt, e.ApprovedBy, e.Reason),
				}
				if e.Deadline != nil {
					fields = append(fields, "times out", e.Deadline)
				}
				if e.State == api.ErasureErased {
					fields = append(fields, erasureResultFields(*e.Result)...)
				}
				a.PrintFields(w, fields...)
			})
		}),
	}
}

func formatApproval(at time.Time, by, reason string) string {
	return display.Clean(strings.TrimSuffix(at.UTC().Format(time.RFC3339)+" by "+by+": "+reason, ": "))
}

func erasureResultFields(r api.ErasureResult) []any {
	fields := []any{
		"method", strings.TrimSuffix(string(r.Method)+", "+r.Technique, ", "),
		"category", string(r.Category) + " (NIST SP 800-88)",
		"read back", display.Size(r.Verification.BytesRead) + " of " + cmp.Or(r.Verification.Found, "data"),
	}
	if r.Resumed > 0 {
		fields = append(fields, "resumed", api.Times(r.Resumed))
	}
	for _, note := range r.Notes {
		fields = append(fields, "note", note)
	}
	return fields
}

func erasureCancel(a *cmdutil.App) *cobra.Command {
	var r api.CancelErasureRequest
	c := &cobra.Command{
		Use:   "cancel ERASURE",
		Short: "Cancel an erasure that has not started",
		Long: `Cancel an erasure that has not started. The disk keeps its data. A removal that was
requested along with the erasure continues; "muster disk keep" cancels both. If the
whole machine is being erased, the erasures of all its disks end.

With --force, a running erasure is abandoned and counts as failed. The agent stops at its
next report, but a drive that is erasing itself may continue.`,
		Example:     `  muster disk erasure cancel S4EVNX0R`,
		Annotations: trait.Set(trait.Previewable),
		RunE: cmdutil.WithResolved(a, findErasure, func(c *cobra.Command, f cmdutil.Fleet, e api.Erasure) error {
			change := cmdutil.Change{Action: "cancel the erasure of disk " + ErasedDiskName(e.Disk)}
			if e.WholeMachine {
				change.Action += " and the other disks of its machine"
			}
			e, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Erasure, error) {
				return f.CancelErasure(ctx, e.ID, r)
			})
			if err != nil {
				return err
			}
			return a.PrintResult(e, func(w io.Writer) {
				fmt.Fprintf(w, "erasure %s: %s\n", e.ID, display.Clean(e.Problem))
				if e.WholeMachine {
					fmt.Fprintf(w, "the erasures of its machine's other disks have ended too; see muster machine show %s\n", e.NodeID)
				}
			})
		}),
	}
	c.Flags().BoolVar(&r.Force, "force", false, "abandon the erasure if it is running, which leaves the disk partly erased")
	return c
}

func erasureCertificate(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "certificate ERASURE|MACHINE",
		Short: "Print the signed certificate of an erasure, or all of a machine's",
		Long: `Print the certificate of a verified erasure, as JSON that the fleet's current CA has
signed. An erasure that failed or was not verified has none.

For a machine, also one that has been removed, print one file with the certificate of
each disk's newest erasure. If that erasure is not verified, or the erasure of the
machine left a disk out, the command prints the other certificates, names the disk, and
exits with code 1.`,
		Example: `  muster disk erasure certificate S4EVNX0R > S4EVNX0R.json
  muster disk erasure certificate web1 > web1.json`,
		RunE: cmdutil.WithResolvedFirst(a, findErasureOrMachine, func(c *cobra.Command, f cmdutil.Fleet, id string, args []string) error {
			signed, err := f.ErasureCertificate(c.Context(), id)
			if api.IsCode(err, api.CodeNotFound) {
				return cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no disk of %s has been erased", args[0]), "muster disk erasure ls")
			} else if err != nil {
				return err
			}
			// Ignore --output, because reformatting the document would break its signature.
			if _, err = io.WriteString(a.Stdout, signed.Document); err != nil {
				return err
			}
			if len(signed.Uncertified) == 0 {
				return nil
			}
			for _, d := range signed.Uncertified {
				fmt.Fprintln(a.Stderr, display.Clean("no certificate for disk "+d.Disk.Describe()+": "+d.Reason))
			}
			return fmt.Errorf("the file covers %s, but %d more may still hold data", api.Count(len(signed.Erasures), "disk"), len(signed.Uncertified))
		}),
	}
}

// findErasureOrMachine returns the ID of the erasure that ref names, or else the UUID of the machine.
func findErasureOrMachine(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if e, err := lookUpErasure(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return e.ID, err
	}
	if uuid, err := find.History.ID(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return uuid, err
	}

	// ref may be the serial number of a deleted machine, which only the records of its erasures
	// still contain.
	all, err := api.All(ctx, f.Erasures, api.ErasureFilter{Search: ref})
	if err != nil {
		return "", err
	}
	var uuids []string
	for _, e := range all {
		if strings.EqualFold(e.MachineSerial, ref) && !slices.Contains(uuids, e.ServerUUID) {
			uuids = append(uuids, e.ServerUUID)
		}
	}
	switch {
	case len(uuids) > 1:
		return "", cmdutil.Usagef("%q matches %d machines; use one of %s", ref, len(uuids), api.ListSome(uuids))
	case len(uuids) == 0:
		return "", cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no erasure, disk or machine has the name %q", ref), "muster disk erasure ls")
	}
	return uuids[0], nil
}

func erasureVerify(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "verify FILE",
		Short: "Verify certificates of erasure offline",
		Long: `Verify that each certificate of erasure in a file is unaltered and was signed by the fleet's
CA, and print what it states. This contacts no control plane and needs no login. The CA's
certificate comes from --ca or MUSTER_CA, or else from the current context.
"muster admin ca show --pem" prints it.`,
		Example: `  muster disk erasure verify S4EVNX0R.json --ca ca.pem`,
		RunE: func(_ *cobra.Command, args []string) error {
			signed, err := textfile.From(os.ReadFile(a.Abs(args[0])))
			if err != nil {
				return fmt.Errorf("cannot read the certificate of erasure: %w", err)
			}
			ca, err := a.ReadOfflineCA()
			if err != nil {
				return err
			}
			all, err := erasure.VerifyAll(signed, ca)
			if err != nil {
				return fmt.Errorf("cannot verify %s: %w", args[0], err)
			}
			return a.PrintResult(all, func(w io.Writer) {
				if len(all) == 1 {
					fmt.Fprintln(w, "the certificate is valid")
				} else {
					fmt.Fprintf(w, "all %d certificates are valid\n", len(all))
				}
				for _, c := range all {
					if len(all) > 1 {
						fmt.Fprintln(w)
					}
					a.PrintFields(w, append([]any{
						"disk", c.Result.Disk.Describe() + " (" + display.Size(c.Result.Disk.Size) + ")",
						"machine", api.NodeTitle(c.Machine.ID, c.Machine.Hostname, c.Machine.Serial),
						"approved", formatApproval(c.ApprovedAt, c.ApprovedBy, c.Reason),
						"erased", c.IssuedAt.UTC().Format(time.RFC3339),
					}, erasureResultFields(c.Result)...)...)
				}
			})
		},
	}
}

func completeErasures(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) (words []string, err error) {
	all, err := api.All(ctx, f.Erasures, api.ErasureFilter{})
	for _, e := range all {
		words = append(words, cmdutil.AliasCandidates(string(e.State), ErasedDiskName(e.Disk), e.ID)...)
	}
	return words, err
}
