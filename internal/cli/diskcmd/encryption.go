package diskcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
)

func encryptionCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("encryption", "Encrypt adopted disks with keys that a group of nodes shares",
		`A trust quorum is a group of up to 32 nodes that share a secret, from which the keys of
their adopted disks are derived. A majority of them, K, can unlock each other without the
control plane. The system pool and the root file system are not encrypted.

QUORUM is a quorum's name or its label value. It is optional if there is only one.`,
		quorumStatus(a), quorumEnable(a), quorumDisable(a), quorumRotate(a), quorumExport(a))
}

func optionalQuorum(_ *cobra.Command, args []string) error {
	if len(args) > 1 {
		return cmdutil.Usagef("unexpected argument %q; name at most one QUORUM", args[1])
	}
	return nil
}

// withQuorum returns a RunE that calls do with the quorum that the command's argument names. Without an
// argument, the fleet must have exactly one quorum.
func withQuorum(a *cmdutil.App, do func(c *cobra.Command, f cmdutil.Fleet, q api.Quorum) error) func(*cobra.Command, []string) error {
	return a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
		s, err := f.QuorumStatus(c.Context(), api.QuorumFilter{Name: strings.Join(args, "")})
		switch {
		case err != nil:
			return err
		case len(s.Quorums) == 0:
			return api.Problemf(api.CodeNotFound, "there is no quorum; see muster disk encryption status")
		case len(s.Quorums) > 1:
			return cmdutil.Usagef("there are %d quorums; name one of those in muster disk encryption status", len(s.Quorums))
		}
		return do(c, f, s.Quorums[0])
	})
}

func quorumStatus(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status [QUORUM]",
		Short: "Show the quorums, their members and their margins",
		Long: `Show the policy and each quorum, with what it is waiting for. If there are several
quorums, name one to see its members.

The margin is how many more members may fail. If it is negative, a member that restarts
stays locked. With --wait, the command returns once every node has joined and is unlocked,
and every disk has the newest key.`,
		Example: `  muster disk encryption status
  muster disk encryption status r1 --wait`,
		Annotations: trait.Set(trait.Async),
		Args:        optionalQuorum,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			var s api.QuorumStatus
			read := func(ctx context.Context) (_ string, err error) {
				s, err = f.QuorumStatus(ctx, api.QuorumFilter{Name: strings.Join(args, "")})
				pending, exit := quorumBacklog(s)
				cmdutil.NoteExit(ctx, exit)
				return pending, err
			}
			if _, err := read(c.Context()); err != nil {
				return err
			}
			if a.Flags.Wait {
				if err := a.WaitUntil(c.Context(), read); err != nil {
					return err
				}
			}
			return a.PrintResult(s, func(w io.Writer) { printQuorumStatus(a, w, s) })
		}),
	}
}

// quorumBacklog describes the first thing that "status --wait" must still wait for, or returns "" if
// there is nothing. The result exit is a command with which an operator can end that wait. It is zero
// for a quorum that is changing, because the description then includes Quorum.Next, the next step.
func quorumBacklog(s api.QuorumStatus) (pending string, exit work.Exit) {
	for _, q := range s.Quorums {
		if q.Changing {
			return fmt.Sprintf("quorum %s: %s", q.Name, cmp.Or(q.Next, "it is changing")), work.Exit{}
		}
		for _, m := range q.Members {
			if m.State != api.MemberUnlocked && !q.Closed {
				return fmt.Sprintf("node %s, which is %s", m.Node, m.State), work.LostNodeExit(m.NodeID)
			}
			if len(m.NotRekeyed)+len(m.Locked) > 0 {
				return "the disks of node " + m.Node, work.LostNodeExit(m.NodeID)
			}
		}
	}
	if len(s.Waiting) > 0 {
		first := s.Waiting[0]
		return fmt.Sprintf("node %s: %s", first.Node, first.Detail), work.NewNodeExit(first.NodeID)
	}
	return "", work.Exit{}
}

func quorumPolicyFields(p api.QuorumPolicy) []any {
	if p == (api.QuorumPolicy{}) {
		return []any{"policy", "off; see muster disk encryption enable --help"}
	}
	state, groups := "on", "one quorum for the fleet"
	if !p.Enabled {
		state = "off: no node joins and new disks are not encrypted; existing quorums keep working"
	}
	if p.Label != "" {
		groups = "one quorum for each value of the label " + display.Clean(p.Label)
	}
	if p.AllowStandalone {
		groups += "; one or two nodes may unlock alone"
	}
	return []any{"policy", state, "groups", groups, "recovery key", p.RecoveryKey}
}

func printQuorumStatus(a *cmdutil.App, w io.Writer, s api.QuorumStatus) {
	a.PrintFields(w, quorumPolicyFields(s.Policy)...)
	if len(s.Quorums) == 1 {
		fmt.Fprintln(w)
		printQuorum(a, w, &s.Quorums[0])
	} else if len(s.Quorums) > 1 {
		var rows [][]any
		for i := range s.Quorums {
			q := &s.Quorums[i]
			rows = append(rows, []any{q.Name, q.DescribeEpoch(), q.Size, q.Threshold, formatMargin(a, q), q.DescribeDisks(), q.Next})
		}
		fmt.Fprintln(w)
		a.PrintTable(w, []string{"QUORUM", "EPOCH", "MEMBERS", "K", "MARGIN", "DISKS", "NEXT"}, rows)
	}
	if len(s.Waiting) > 0 {
		var rows [][]any
		for _, m := range s.Waiting {
			rows = append(rows, []any{m.Node, cmdutil.Plain(m.Detail)})
		}
		fmt.Fprintf(w, "\n%s without a quorum:\n", api.Count(s.WaitingTotal, "node"))
		a.PrintTable(w, []string{"NODE", "REASON"}, rows)
	}
}

// formatMargin returns how many more members of q may fail, in red if none may.
func formatMargin(a *cmdutil.App, q *api.Quorum) cmdutil.Styled {
	switch {
	case !q.HasMargin():
		return "-"
	case q.Margin <= 0:
		return a.Colorize(cmdutil.Red, fmt.Sprint(q.Margin))
	}
	return cmdutil.Plain(fmt.Sprint(q.Margin))
}

func printQuorum(a *cmdutil.App, w io.Writer, q *api.Quorum) {
	fields := []any{"quorum", q.Name, "epoch", q.DescribeEpoch()}
	if q.Epoch > 0 {
		fields = append(fields, "threshold", q.DescribeThreshold(), "margin", formatMargin(a, q))
	}
	if q.Next != "" {
		fields = append(fields, "next", q.Next)
	}
	a.PrintFields(w, fields...)
	var rows [][]any
	for _, m := range q.Members {
		rows = append(rows, []any{m.Node, m.State, m.DescribeDisks(), m.Detail})
	}
	fmt.Fprintln(w)
	a.PrintTable(w, []string{"NODE", "STATE", "DISKS", "DETAIL"}, rows)
}

func quorumEnable(a *cmdutil.App) *cobra.Command {
	var key, label string
	var standalone bool
	c := &cobra.Command{
		Use:   "enable",
		Short: "Form quorums, and encrypt the disks that are adopted from now on",
		Long: `Switch the policy on, or change the settings that you name. Every node joins a quorum, and
a new node enters service only after that. Disks that are adopted from now on are encrypted;
those adopted before are not. Requires an admin login.

The recovery key opens every disk if too many members are lost. Create it on a computer
that is offline, keep two copies of the file in safe places, and give muster only the
public key that age-keygen prints:

  age-keygen -o muster-recovery.key

A new recovery key starts a new epoch in every quorum. Keep the old one until muster disk
encryption status shows that this has finished.

A member stays in its quorum until it leaves the fleet, even if its label changes.`,
		Example: `  muster disk encryption enable --recovery-key age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p --label rack
  muster disk encryption enable --allow-standalone`,
		Annotations: trait.Set(trait.Previewable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			change := api.QuorumPolicyChange{Enabled: new(true)}
			if api.IsPrivateRecoveryKey(key) {
				return cmdutil.Usagef("--recovery-key: this is a private key, which must stay offline; create another, and give its public key (age1...)")
			}
			if key != "" {
				change.RecoveryKey = &key
			}
			if c.Flags().Changed("label") {
				change.Label = &label
			}
			if c.Flags().Changed("allow-standalone") {
				change.AllowStandalone = &standalone
			}
			return setQuorumPolicy(a, c, f, change, cmdutil.Change{Action: "enable the trust quorum"})
		}),
	}
	c.Flags().StringVar(&key, "recovery-key", "", "public half of the offline recovery key, age1... (required the first time)")
	c.Flags().StringVar(&label, "label", "", `label, such as rack, with one quorum for each value; "" clears it`)
	c.Flags().BoolVar(&standalone, "allow-standalone", false, "accept quorums of one or two nodes, which protect a stolen disk but not a stolen machine")
	cmdutil.AllowEmpty(c, "label")
	return c
}

func setQuorumPolicy(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, r api.QuorumPolicyChange, change cmdutil.Change) error {
	p, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.QuorumPolicy, error) {
		return f.SetQuorumPolicy(ctx, r)
	})
	if err != nil {
		return err
	}
	return a.PrintResult(p, func(w io.Writer) { a.PrintFields(w, quorumPolicyFields(p)...) })
}

func quorumDisable(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "disable",
		Short: "Stop encrypting newly adopted disks",
		Long: `Switch the policy off. New nodes no longer join a quorum, and disks that are adopted from
now on are not encrypted. Encrypted disks stay encrypted, and their quorums keep working.
Requires an admin login.`,
		Example:     `  muster disk encryption disable`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			return setQuorumPolicy(a, c, f, api.QuorumPolicyChange{Enabled: new(false)}, cmdutil.Change{
				Action:  "disable the trust quorum",
				Warning: "Disks that are adopted from now on are not encrypted, and lost members are not replaced.",
			})
		}),
	}
}

func quorumRotate(a *cmdutil.App) *cobra.Command {
	var r api.RotateQuorumRequest
	var cancel bool
	c := &cobra.Command{
		Use:   "rotate [QUORUM]",
		Short: "Start an epoch with a new secret, or cancel an unfinished one",
		Long: `Start an epoch with a new secret and the policy's recovery key. It includes any change of
the members that is waiting. The members then rekey their disks. Requires an admin login.

An epoch commits once K members and half of the others have their shares. If too many are
away for that, --force commits it with only K. Until the others return, losing one of those
leaves only the recovery key. --force also lets a removal leave two members, both of which
are then needed to unlock.

--cancel aborts the epoch that is being prepared. The committed epoch stays in effect. If the
members still need to change, muster tries again after ten minutes, or at once after an expunge
or a rotation. An epoch is also aborted by itself after two minutes.`,
		Example: `  muster disk encryption rotate --wait
  muster disk encryption rotate r1 --force
  muster disk encryption rotate r1 --cancel`,
		Annotations: trait.Set(trait.Destructive | trait.Async),
		Args:        optionalQuorum,
		RunE: withQuorum(a, func(c *cobra.Command, f cmdutil.Fleet, q api.Quorum) (err error) {
			if cancel {
				return abortEpoch(a, c, f, q)
			}
			change := cmdutil.Change{Action: "start a new epoch of quorum " + q.Name}
			if r.Force {
				change.Warning = "Until every member has its share, one failure can leave only the recovery key."
			}
			if len(r.Revoke) > 0 {
				change.Warning = strings.TrimSpace(change.Warning + " The encrypted disks of revoked members do not open again.")
			}
			q, err = cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Quorum, error) {
				return f.RotateQuorum(ctx, q.Name, r)
			})
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(c.Context(), &q, epochIsCommitted(f, &q), func(w io.Writer) {
				fmt.Fprintf(w, "quorum %s: epoch %s\n", display.Clean(q.Name), q.DescribeEpoch())
			})
		}),
	}
	c.Flags().BoolVar(&r.Force, "force", false, "commit as soon as K members have their shares")
	c.Flags().StringSliceVar(&r.Revoke, "revoke", nil, "node ID of a member that a restore of the database lost, and that therefore cannot be expunged")
	c.Flags().BoolVar(&cancel, "cancel", false, "abort the epoch that is being prepared instead")
	cmdutil.FlagExcludes(c, "cancel", "force", "revoke", "wait")
	return c
}

// epochIsCommitted returns a Condition that is met once the quorum's committed epoch (the version of
// its secret) is newer than q.Epoch was at this call. The condition fails if the quorum has neither
// committed nor is preparing a new epoch. Each poll updates *q.
func epochIsCommitted(f api.Fleet, q *api.Quorum) cmdutil.Condition {
	old := q.Epoch
	return func(ctx context.Context) (pending string, _ error) {
		cmdutil.NoteExit(ctx, work.EpochExit(q.Name))
		s, err := f.QuorumStatus(ctx, api.QuorumFilter{Name: q.Name})
		if err != nil {
			return "", err
		}
		*q = s.Quorums[0]
		switch {
		case q.Epoch > old:
			return "", nil
		case q.Pending == nil:
			return "", fmt.Errorf("quorum %s has no new epoch: %s", q.Name, q.Next)
		}
		return "the members: " + q.Next, nil
	}
}

func abortEpoch(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, q api.Quorum) error {
	if q.Pending == nil {
		return api.Problemf(api.CodeConflict, "cannot cancel: quorum %s is not preparing an epoch, and a committed one cannot be undone", q.Name)
	}
	r := api.AbortEpochRequest{Epoch: q.Pending.Epoch}
	change := cmdutil.Change{Action: fmt.Sprintf("abort epoch %d of quorum %s", r.Epoch, q.Name), Harmless: true}
	q, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Quorum, error) { return f.AbortQuorumEpoch(ctx, q.Name, r) })
	if err != nil {
		return err
	}
	return a.PrintResultf(q, "quorum %s: aborted epoch %d", q.Name, r.Epoch)
}

func quorumExport(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "export [QUORUM]",
		Short: "Print the certificate that the recovery key opens",
		Long: `Print the certificate of the committed epoch as JSON. It has the quorum's secrets, encrypted
to the recovery key. Every member has a copy, so you need this one only to open a disk whose
node lost its state. It does not open a disk that was rekeyed later. Requires an admin login.`,
		Example: `  muster disk encryption export r1 > r1-certificate.json`,
		Args:    optionalQuorum,
		RunE: withQuorum(a, func(c *cobra.Command, f cmdutil.Fleet, q api.Quorum) error {
			out, err := f.QuorumCertificate(c.Context(), q.Name)
			if err != nil {
				return err
			}
			return a.PrintResultf(out, "%s", out.Certificate)
		}),
	}
}
