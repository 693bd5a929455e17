package cmdutil

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// errDryRun ends a command after --dry-run has printed its result. It is not
// reported as a failure.
var errDryRun = errors.New("dry run")

// A Change describes what a command is about to do.
type Change struct {
	// Action completes the sentence "Would ...", as in "remove module web".
	Action string
	// Warning is the consequence to show before the prompt. It may be empty.
	Warning string
	// Harmless skips the prompt of a destructive command. A command sets it if the flags that the user
	// gave ask for nothing destructive.
	Harmless bool
	// Hardware is set if the user confirms by typing a serial number instead of "y".
	Hardware *Hardware
	// Request sends the command's API request as it is before the user has accepted any harm to
	// workloads, and returns the API's error. It is called only with a dry-run context, so it never
	// changes anything. It may be nil.
	Request func(ctx context.Context) error
	// CheckFirst calls Request before the prompt, so that the user is not asked to confirm a change
	// that the control plane will refuse. Disruptive commands always make that check.
	CheckFirst bool
	// Releases names the node or disk whose data the user may give up with --abandon-data. The command
	// sends one ReleaseData request for each module in that flag, and the impact preview includes them.
	Releases api.ReleaseDataRequest
	// Forced is set if Request overrides the disruption budget.
	Forced bool
	// HasImpact makes --dry-run show how Request would affect workloads, even if the command lacks
	// trait.Disruptive.
	HasImpact bool
	// HasDiff makes --dry-run show the diff of Request, or say that there is none. Without it, a diff
	// comes only together with the impact.
	HasDiff bool
	// DisturbsNothing skips the impact preview of a disruptive command, except in a dry run. A command
	// sets it if this particular change cannot affect workloads.
	DisturbsNothing bool
	// InTurn is set if, with --wait, the command finishes with each target before it starts on the next.
	InTurn bool
	// Impact holds effects on workloads that the command has worked out itself. The preview shows them
	// in addition to those that the control plane reports for a dry run of Request.
	Impact api.ImpactPreview
	// GivesUp is set for a change that reboots nodes. If the preview lists services or workloads that
	// would not come back, Confirm asks the user to accept that, and lists them in Confirmation.GiveUp.
	GivesUp bool
	// Details prints more about the change in a dry run, and before the prompt for a serial number.
	// It may be nil.
	Details func(io.Writer)

	// Gated lists the effects on modules that the user must confirm before the control plane accepts
	// the change. Confirm takes them from the refusal of a dry run.
	Gated []api.Impact
	// Agreed is what the user has agreed to, once Perform has asked.
	Agreed Confirmation

	// requests are the API requests that the change consists of, as captured by recordRequests.
	requests []api.Request
}

// A Confirmation is what the user has agreed to.
type Confirmation struct {
	Serial  string   // the serial number or ID as typed, for API calls that check it again
	Modules []string // the modules for which the user has accepted the change's effects
	// GiveUp lists, by node ID, the services and workloads whose loss in a reboot the user has
	// accepted. It holds only the losses that the preview has shown.
	GiveUp map[string][]string
	// Remove lists, by node ID, the old kernels and roots that the preview has named.
	Remove map[string]api.Leftovers
}

// A Hardware identifies the machine or disk whose serial number or ID a user must type to confirm
// a change.
type Hardware struct {
	Kind   string // "machine" or "disk"
	ID     string
	Serial string // empty if the hardware has none
	Title  string // the hardware's name in prompts, as in "machine web1 (UUID)"
	// SerialOnly rejects the ID as an answer if there is a serial number.
	SerialOnly bool
	// SerialName is what prompts call Serial. The default is "serial number".
	SerialName string
}

// MachineIdentity returns the Hardware for a machine. serial and hostname may be empty.
func MachineIdentity(uuid, serial, hostname string) *Hardware {
	h := &Hardware{Kind: "machine", ID: uuid, Serial: serial, Title: "machine " + uuid}
	if hostname != "" {
		h.Title = "machine " + display.Clean(hostname) + " (" + uuid + ")"
	}
	return h
}

// DryRunAnswer returns the serial number or ID that the user would have to type. A dry run sends it
// on the user's behalf, because a dry run never prompts.
func (h *Hardware) DryRunAnswer() string { return cmp.Or(h.Serial, h.ID) }

// ConfirmChange calls Confirm, for a command that does not need to send the user's answers to the
// control plane.
func (a *App) ConfirmChange(c *cobra.Command, change Change) error {
	return ErrorOf(a.Confirm(c, change))
}

// Confirm returns no error if the command may make the change. A disruptive command first shows its
// impact. With --dry-run, it prints the change and returns errDryRun. Otherwise it prompts,
// unless there is nothing to ask about or --yes was given.
func (a *App) Confirm(c *cobra.Command, change Change) (agreed Confirmation, err error) {
	ctx := c.Context()
	// A dry run checks --serial too. That flag requires --yes, so ConfirmSerial does not prompt.
	if a.Flags.DryRun && a.Flags.Serial != "" && change.Hardware != nil {
		if _, err := a.ConfirmSerial(ctx, *change.Hardware, ""); err != nil {
			return agreed, err
		}
	}

	// Ask the control plane whether it would accept the request. Two kinds of refusal are not failures,
	// but demands for the user's confirmation. One lists the effects on modules. The other says that the
	// request turns on automatic security updates, which change.Action already describes.
	checkFirst := a.Flags.DryRun || change.CheckFirst || trait.Has(c, trait.Disruptive)
	if checkFirst && change.Request != nil {
		err := ValidateRequest(ctx, change.Request)
		if gated := api.ImpactsOf(err); len(gated) > 0 {
			change.Gated = gated
		} else if err != nil && api.RecurringPatchOf(err) == nil {
			return agreed, err
		}
	}

	// With several targets, the changes are first collected so that the user can confirm them together.
	if s := a.Flags.Selection; s != nil && s.Collecting {
		a.recordRequests(ctx, &change)
		s.changes = append(s.changes, change)
		return agreed, errDryRun // ends the command for this target before it changes anything
	}
	if a.Flags.DryRun {
		return agreed, a.PrintDryRun(c, change)
	}

	err = a.showImpactAndAsk(c, change, func(preview *changePreview) (err error) {
		if err := a.ConfirmSelection(ctx); err != nil {
			return err
		}
		// If change.Gated is not empty, confirmImpacts asks the user below, so a yes-or-no prompt here would
		// be redundant. A serial number must still be typed.
		if len(change.Gated) == 0 || change.Hardware != nil {
			if agreed.Serial, err = a.promptForChange(c, change); err != nil {
				return err
			}
		}
		deletesRoots := false
		if change.GivesUp && preview != nil {
			agreed.GiveUp, agreed.Remove = preview.Impact.Losses(), preview.Impact.Leftovers()
			deletesRoots = slices.ContainsFunc(preview.Impact.Nodes, func(n api.NodeImpact) bool { return len(n.Leftovers.Roots) > 0 })
		}
		// Ask about the workloads and files that would not survive a reboot, unless there are several targets, for
		// which ConfirmSelection has already asked.
		asksForLosses := (len(agreed.GiveUp) > 0 || deletesRoots) && a.Flags.Selection == nil
		// Ask before overriding the disruption budget, unless the command has a prompt of its own.
		asksForOverride := change.overridesBudget(preview) && !trait.Has(c, trait.Prompting)
		if len(change.Gated) > 0 || asksForLosses || asksForOverride {
			agreed.Modules, err = a.confirmImpacts(ctx, change.Gated)
		}
		return err
	})
	return agreed, err
}

// promptForChange asks about the change itself, if the command is destructive. It returns the serial
// number or ID that the user supplied.
func (a *App) promptForChange(c *cobra.Command, change Change) (string, error) {
	needsSerial := AcceptsSerial(c) && change.Hardware != nil
	switch {
	case !trait.Has(c, trait.Destructive), change.Harmless, a.Flags.Yes && !needsSerial:
		return "", nil
	case a.Flags.Yes && a.Flags.Serial == "":
		return "", Usagef("--yes requires --serial to %s: %s", display.Clean(change.Action), display.Clean(change.Warning))
	case change.Hardware != nil:
		if change.Details != nil && !a.Flags.Yes {
			change.Details(a.Stderr)
		}
		return a.ConfirmSerial(c.Context(), *change.Hardware, change.Warning)
	case a.Flags.Selection != nil:
		return "", nil // ConfirmSelection has asked about all targets at once.
	}
	question := strings.ToUpper(change.Action[:1]) + change.Action[1:] + "? [y/N] "
	answer, err := a.Prompt(c.Context(), change.Warning, display.Clean(question))
	if err != nil {
		return "", WithHint(fmt.Errorf("nothing was changed: not confirmed (%w)", err), "use --yes to skip the prompt")
	}
	if !isYes(answer) {
		return "", errors.New("nothing was changed: not confirmed")
	}
	return "", nil
}

func isYes(answer string) bool {
	return strings.EqualFold(answer, "y") || strings.EqualFold(answer, "yes")
}

// ConfirmSerial returns the serial number or ID of h, as given by --serial or at a
// prompt. It returns an error if the user supplied anything else.
func (a *App) ConfirmSerial(ctx context.Context, h Hardware, warning string) (string, error) {
	want, label := h.Serial, cmp.Or(h.SerialName, "serial number")
	if want == "" {
		want, label = h.ID, map[string]string{"machine": "UUID", "disk": "ID"}[h.Kind]
	}
	answer := strings.TrimSpace(a.Flags.Serial)
	if !a.Flags.Yes {
		var err error
		question := fmt.Sprintf("Type the %s of %s to continue, or anything else to cancel: ", label, h.Title)
		if answer, err = a.Prompt(ctx, warning, question); err != nil {
			return "", fmt.Errorf("nothing was changed: the %s was not confirmed (%w)", label, err)
		}
	}
	isAcceptedID := answer == h.ID && !h.SerialOnly
	if answer != want && !isAcceptedID {
		return "", fmt.Errorf("nothing was changed: %q is not the %s of %s", display.Clean(answer), label, h.Title)
	}
	return answer, nil
}

// Prompt prints an optional warning and a question, and reads one line.
func (a *App) Prompt(ctx context.Context, warning, question string) (string, error) {
	if warning != "" {
		fmt.Fprintln(a.Stderr, a.Colorize(Red, warning))
	}
	fmt.Fprint(a.Stderr, question)
	answer, err := ReadInterruptibly(ctx, func() (string, error) { return ReadLine(a.Stdin) })
	if err != nil {
		fmt.Fprintln(a.Stderr) // End the prompt's line, since the user has not pressed Enter.
	}
	return strings.TrimSpace(answer), err
}

// ValidateRequest sends a request as a dry run. It returns the error with which the
// control plane would refuse it, or nil.
func ValidateRequest(ctx context.Context, request func(context.Context) error) error {
	if err := request(api.WithDryRun(ctx)); !errors.Is(err, api.ErrDryRun) {
		return err
	}
	return nil
}

// ErrorOf drops the result of an API call.
func ErrorOf[T any](_ T, err error) error { return err }

// PrintDryRun prints what change would do and returns errDryRun.
func (a *App) PrintDryRun(c *cobra.Command, change Change) error {
	result := struct {
		DryRun  bool               `json:"dry_run"`
		Action  string             `json:"action"`
		Warning string             `json:"warning,omitempty"`
		Changes []api.ObjectChange `json:"changes,omitempty"`
		Impact  *api.ImpactPreview `json:"impact,omitempty"`
		Plan    *api.PlanPreview   `json:"plan,omitempty"`
	}{DryRun: true, Action: change.Action, Warning: change.Warning}
	isUnchanged := false
	if hasImpact := trait.Has(c, trait.Disruptive) || change.HasImpact; hasImpact || change.HasDiff {
		p := a.PreviewChange(c.Context(), change)
		result.Changes = p.changes
		isUnchanged = change.HasDiff && len(p.changes) == 0 && !p.failed
		if hasImpact {
			result.Impact, result.Plan = &p.Impact, p.plan
		} else if p.failed {
			a.Warn(a.Stderr, "the control plane did not return the diff")
		}
	}
	err := a.PrintResult(result, func(w io.Writer) {
		fmt.Fprintf(w, "would %s\n", display.Clean(change.Action))
		if change.Warning != "" {
			a.Warn(w, "%s", change.Warning)
		}
		a.PrintChanges(w, result.Changes)
		if isUnchanged {
			fmt.Fprintln(w, "no changes")
		}
		if change.Details != nil {
			change.Details(w)
		}
		if result.Impact != nil {
			a.PrintImpact(w, *result.Impact)
		}
		fmt.Fprintln(w, "dry run: nothing was changed")
	})
	if err != nil {
		return err
	}
	return errDryRun
}

// Perform asks the user to confirm a change, and then makes the change by calling send. Before the
// confirmation, send may also be called with a dry-run context, to validate and preview the request.
// For the real call, change.Agreed holds what the user has agreed to.
func Perform[T any](a *App, c *cobra.Command, change *Change, send func(context.Context) (T, error)) (result T, err error) {
	change.Request = func(ctx context.Context) error { return ErrorOf(send(ctx)) }
	if change.Hardware != nil {
		change.Agreed.Serial = change.Hardware.DryRunAnswer()
	}
	if change.Agreed, err = a.Confirm(c, *change); err != nil {
		return result, err
	}
	defer a.BeginStage(waitingFor + "the control plane")()
	return send(c.Context())
}

// Send asks the user to confirm a change, and then calls request. It is the form of Perform for a
// request that has no result and does not need the user's answers.
func (a *App) Send(c *cobra.Command, change Change, request func(context.Context) error) error {
	return ErrorOf(Perform(a, c, &change, func(ctx context.Context) (any, error) { return nil, request(ctx) }))
}

// Remove confirms a removal, sends its request, and prints result as PrintResultf does.
func (a *App) Remove(c *cobra.Command, action string, request func(context.Context) error, result any, format string, args ...any) error {
	if err := a.Send(c, Change{Action: action}, request); err != nil {
		return err
	}
	return a.PrintResultf(result, format, args...)
}

// OptionalReason adds a --reason flag, whose value is audited with every change that c makes. Disruptive
// commands get the flag from addSharedFlags, and need not call OptionalReason.
func OptionalReason(c *cobra.Command) {
	reason := c.Flags().String("reason", "", "one-line reason, recorded in the audit log")
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		c.SetContext(api.WithReason(c.Context(), *reason))
		return run(c, args)
	}
}

// RequireReason adds a mandatory --reason flag, for operations that others will need to
// understand later.
func RequireReason(c *cobra.Command, reason *string) {
	c.Flags().StringVar(reason, "reason", "", "one-line reason, recorded in the audit log (required)")
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		// A dry run records nothing, so a placeholder can stand in for the reason.
		if isDryRun, _ := c.Flags().GetBool("dry-run"); isDryRun { // false for a command without the flag
			*reason = cmp.Or(*reason, "dry run")
		}
		if *reason == "" {
			return Usagef("--reason is required; it is recorded in the audit log")
		}
		return nil
	}
}
