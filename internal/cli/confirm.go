package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

// errDryRun ends a command after --dry-run has printed its result. It is not
// reported as a failure.
var errDryRun = errors.New("dry run")

// A pendingChange describes what a command is about to do.
type pendingChange struct {
	// action completes the sentence "Would ...", as in "remove module web".
	action string
	// warning is the consequence to show before the prompt. It may be empty.
	warning string
	// hardware is set if the user confirms by typing a serial number instead of "y".
	hardware *hardwareIdentity
	// request sends the command's request, confirming no impact, and returns its error. It is called
	// only with a context in which the control plane discards the change.
	request func(ctx context.Context) error
	// whatIf is the change as the planner sees it, from which its impact is previewed.
	whatIf *api.WhatIf
	// impact is what is known about the impact without that.
	impact api.ImpactPreview
	// details prints more about the change in a dry run. It may be nil.
	details func(io.Writer)

	gated []api.Impact // the impacts that the control plane wants confirmed
}

// A confirmation is what the user has agreed to.
type confirmation struct {
	serial  string   // the serial number or ID as typed, for API calls that check it again
	modules []string // the modules whose impact is accepted
}

// A hardwareIdentity is what a user types to confirm a change to a machine or disk.
type hardwareIdentity struct {
	kind   string // "machine" or "disk"
	id     string
	serial string // empty if the hardware has none
	title  string // how prompts name it, as in "machine web1 (UUID)"
	// serialOnly rejects the ID as an answer if there is a serial number.
	serialOnly bool
	// serialName is what prompts call serial. The default is "serial number".
	serialName string
}

func machineIdentity(uuid, serial, hostname string) *hardwareIdentity {
	h := &hardwareIdentity{kind: "machine", id: uuid, serial: serial, title: "machine " + uuid}
	if hostname != "" {
		h.title = "machine " + sanitize(hostname) + " (" + uuid + ")"
	}
	return h
}

func (a *app) diskIdentity(ctx context.Context, f api.Fleet, d api.NodeDisk) *hardwareIdentity {
	return &hardwareIdentity{kind: "disk", id: d.ID, serial: d.Disk.Serial, title: "disk " + d.ID + " in node " + a.nodeTitle(ctx, f, d.NodeID)}
}

// dryRunAnswer returns the confirmation to send in a dry run, which never prompts.
func (h *hardwareIdentity) dryRunAnswer() string { return cmp.Or(h.serial, h.id) }

// confirmChange is confirm for a command whose request carries no confirmation.
func (a *app) confirmChange(c *cobra.Command, change pendingChange) error {
	return errorOf(a.confirm(c, change))
}

// confirm returns no error if the command may make the change. A disruptive command first shows its
// impact. With --dry-run, confirm prints the change and returns errDryRun. Otherwise it prompts,
// unless there is nothing to ask about or --yes was given.
func (a *app) confirm(c *cobra.Command, change pendingChange) (agreed confirmation, err error) {
	ctx := c.Context()
	if a.shared.dryRun && a.shared.serial != "" && change.hardware != nil { // --serial implies --yes, so this does not prompt
		if _, err := a.confirmSerial(ctx, *change.hardware, ""); err != nil {
			return agreed, err
		}
	}
	if change.request != nil && (a.shared.dryRun || trait.Has(c, trait.Disruptive)) {
		err := validateRequest(ctx, change.request)
		if change.gated = api.ImpactsOf(err); err != nil && len(change.gated) == 0 {
			return agreed, err
		}
	}
	if s := a.shared.selection; s != nil && s.collecting {
		s.changes = append(s.changes, change)
		return agreed, errDryRun
	}
	if a.shared.dryRun {
		return agreed, a.printDryRun(c, change)
	}
	err = a.showImpactAndAsk(c, change, func(preview *changePreview) (err error) {
		if err := a.confirmSelection(ctx); err != nil {
			return err
		}
		if len(change.gated) == 0 || change.hardware != nil {
			if agreed.serial, err = a.promptForChange(c, change); err != nil {
				return err
			}
		}
		if len(change.gated) > 0 || change.overridesBudget(preview) && !trait.Has(c, trait.Prompting) {
			agreed.modules, err = a.confirmImpacts(ctx, change.gated)
		}
		return err
	})
	return agreed, err
}

// promptForChange asks about the change itself, if the command is destructive. It returns the serial
// number or ID that the user supplied.
func (a *app) promptForChange(c *cobra.Command, change pendingChange) (string, error) {
	switch {
	case !trait.Has(c, trait.Destructive), a.shared.yes && (!acceptsSerial(c) || change.hardware == nil):
		return "", nil
	case a.shared.yes && a.shared.serial == "":
		return "", usagef("--yes requires --serial to %s: %s", sanitize(change.action), sanitize(change.warning))
	case change.hardware != nil:
		return a.confirmSerial(c.Context(), *change.hardware, change.warning)
	case a.shared.selection != nil:
		return "", nil
	}
	question := strings.ToUpper(change.action[:1]) + change.action[1:] + "? [y/N] "
	answer, err := a.promptForAnswer(c.Context(), change.warning, sanitize(question))
	if err != nil {
		return "", withHint(fmt.Errorf("nothing was changed: not confirmed (%w)", err), "use --yes to skip the prompt")
	}
	if !isYes(answer) {
		return "", errors.New("nothing was changed: not confirmed")
	}
	return "", nil
}

func isYes(answer string) bool {
	return strings.EqualFold(answer, "y") || strings.EqualFold(answer, "yes")
}

// confirmSerial returns the serial number or ID of h, as given by --serial or at a
// prompt. It returns an error if the user supplied anything else.
func (a *app) confirmSerial(ctx context.Context, h hardwareIdentity, warning string) (string, error) {
	want, label := h.serial, cmp.Or(h.serialName, "serial number")
	if want == "" {
		want, label = h.id, map[string]string{"machine": "UUID", "disk": "ID"}[h.kind]
	}
	answer := strings.TrimSpace(a.shared.serial)
	if !a.shared.yes {
		var err error
		question := fmt.Sprintf("Type the %s of %s to continue, or anything else to cancel: ", label, h.title)
		if answer, err = a.promptForAnswer(ctx, warning, question); err != nil {
			return "", fmt.Errorf("nothing was changed: the %s was not confirmed (%w)", label, err)
		}
	}
	if answer != want && (answer != h.id || h.serialOnly) {
		return "", fmt.Errorf("nothing was changed: %q is not the %s of %s", sanitize(answer), label, h.title)
	}
	return answer, nil
}

// promptForAnswer prints an optional warning and a question, and reads one line.
func (a *app) promptForAnswer(ctx context.Context, warning, question string) (string, error) {
	if warning != "" {
		fmt.Fprintln(a.stderr, a.colorize(red, sanitize(warning)))
	}
	fmt.Fprint(a.stderr, question)
	answer, err := readInterruptibly(ctx, func() (string, error) { return readLine(a.stdin) })
	if err != nil {
		fmt.Fprintln(a.stderr) // no answer ended the prompt's line
	}
	return strings.TrimSpace(answer), err
}

// validateRequest sends a request as a dry run. It returns the error with which the
// control plane would refuse it, or nil.
func validateRequest(ctx context.Context, request func(context.Context) error) error {
	if err := request(api.WithDryRun(ctx)); !errors.Is(err, api.ErrDryRun) {
		return err
	}
	return nil
}

// errorOf drops the result of an API call.
func errorOf[T any](_ T, err error) error { return err }

// printDryRun prints what change would do and returns errDryRun.
func (a *app) printDryRun(c *cobra.Command, change pendingChange) error {
	result := struct {
		DryRun  bool               `json:"dry_run"`
		Action  string             `json:"action"`
		Warning string             `json:"warning,omitempty"`
		Impact  *api.ImpactPreview `json:"impact,omitempty"`
		Plan    *api.PlanPreview   `json:"plan,omitempty"`
	}{DryRun: true, Action: change.action, Warning: change.warning}
	if trait.Has(c, trait.Disruptive) || change.whatIf != nil {
		p := a.previewChange(c.Context(), change)
		result.Impact, result.Plan = &p.impact, p.plan
	}
	err := a.printResult(result, func(w io.Writer) {
		fmt.Fprintf(w, "would %s\n", sanitize(change.action))
		if change.warning != "" {
			a.warn(w, "%s", sanitize(change.warning))
		}
		if change.details != nil {
			change.details(w)
		}
		if plan := result.Plan; plan != nil {
			a.printPlanReport(w, api.PlanReport{Done: plan.Report.Done, Notes: plan.Report.Notes})
			for _, step := range plan.LaterSteps {
				a.printPlanReport(w, api.PlanReport{Done: step.Report.Done})
			}
		}
		if result.Impact != nil {
			a.printImpact(w, *result.Impact)
		}
		fmt.Fprintln(w, "dry run: nothing was changed")
	})
	if err != nil {
		return err
	}
	return errDryRun
}

// confirmAndRemove confirms a removal that has no result, then sends its request.
func (a *app) confirmAndRemove(c *cobra.Command, action string, request func(context.Context) error) error {
	if err := a.confirmChange(c, pendingChange{action: action, request: request}); err != nil {
		return err
	}
	return request(c.Context())
}

// requireReason adds a mandatory --reason flag, for operations that others will need to
// understand later.
func requireReason(c *cobra.Command, reason *string) {
	c.Flags().StringVar(reason, "reason", "", "one-line reason, recorded in the audit log (required)")
	c.PreRunE = func(*cobra.Command, []string) error {
		if *reason == "" {
			return usagef("--reason is required; it is recorded in the audit log")
		}
		return nil
	}
}
