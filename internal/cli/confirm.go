package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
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
	// verify runs with --dry-run only. It checks that the object to change exists, for
	// commands that otherwise leave this to the control plane.
	verify func() error
	// whatIf is the change as the planner sees it. If set, --dry-run prints the plan.
	whatIf *api.WhatIf
}

// A hardwareIdentity is what a user types to confirm a change to a machine or disk.
type hardwareIdentity struct {
	kind   string // "machine" or "disk"
	id     string
	serial string // empty if the hardware has none
	// serialOnly rejects the ID as an answer if there is a serial number.
	serialOnly bool
}

func machineIdentity(uuid, serial string) *hardwareIdentity {
	return &hardwareIdentity{kind: "machine", id: uuid, serial: serial}
}

func diskIdentity(d api.NodeDisk) *hardwareIdentity {
	return &hardwareIdentity{kind: "disk", id: d.ID, serial: d.Disk.Serial}
}

// confirmChange returns nil if the command may make the change. With --dry-run it
// prints the change and returns errDryRun. Otherwise it prompts, unless the
// command is not destructive or --yes was given.
func (a *app) confirmChange(c *cobra.Command, change pendingChange) error {
	_, err := a.confirmChangeBySerial(c, change)
	return err
}

// confirmChangeBySerial is like confirmChange, but also returns the serial number or
// ID that the user supplied, for API calls that check it again.
func (a *app) confirmChangeBySerial(c *cobra.Command, change pendingChange) (string, error) {
	switch {
	case a.shared.dryRun:
		return "", a.printDryRun(c.Context(), change)
	case !hasTrait(c, destructive), a.shared.yes && (!acceptsSerial(c) || change.hardware == nil):
		return "", nil
	case a.shared.yes && a.shared.serial == "":
		return "", usagef("--yes requires --serial to %s: %s", sanitize(change.action), sanitize(change.warning))
	case change.hardware != nil:
		return a.confirmSerial(c.Context(), *change.hardware, change.warning)
	case a.shared.selectionConfirmed:
		return "", nil
	}
	question := strings.ToUpper(change.action[:1]) + change.action[1:] + "? [y/N] "
	answer, err := a.promptForAnswer(c.Context(), change.warning, sanitize(question))
	if err != nil {
		return "", &hintError{fmt.Errorf("nothing was changed: not confirmed (%w)", err), "use --yes to skip the prompt"}
	}
	if !slices.Contains([]string{"y", "yes"}, strings.ToLower(answer)) {
		return "", errors.New("nothing was changed: not confirmed")
	}
	return "", nil
}

// confirmSerial returns the serial number or ID of h, as given by --serial or at a
// prompt. It returns an error if the user supplied anything else.
func (a *app) confirmSerial(ctx context.Context, h hardwareIdentity, warning string) (string, error) {
	want, label := h.serial, "serial number"
	if want == "" {
		want, label = h.id, map[string]string{"machine": "UUID", "disk": "ID"}[h.kind]
	}
	answer := strings.TrimSpace(a.shared.serial)
	if !a.shared.yes {
		var err error
		question := fmt.Sprintf("Type the %s of %s %s to continue, or anything else to cancel: ", label, h.kind, h.id)
		if answer, err = a.promptForAnswer(ctx, warning, question); err != nil {
			return "", fmt.Errorf("nothing was changed: the %s was not confirmed (%w)", label, err)
		}
	}
	if answer != want && (answer != h.id || h.serialOnly) {
		return "", fmt.Errorf("nothing was changed: %q is not the %s of %s %s", sanitize(answer), label, h.kind, h.id)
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

// printDryRun prints what change would do and returns errDryRun.
func (a *app) printDryRun(ctx context.Context, change pendingChange) error {
	if change.verify != nil {
		if err := change.verify(); err != nil {
			return err
		}
	}
	result := struct {
		DryRun  bool             `json:"dry_run"`
		Action  string           `json:"action"`
		Warning string           `json:"warning,omitempty"`
		Plan    *api.PlanPreview `json:"plan,omitempty"`
	}{DryRun: true, Action: change.action, Warning: change.warning}
	if change.whatIf != nil {
		f, err := a.connect(ctx)
		if err != nil {
			return err
		}
		plan, err := f.Plan(ctx, *change.whatIf)
		if err != nil {
			return err
		}
		result.Plan = &plan
	}
	err := a.printResult(result, func(w io.Writer) {
		fmt.Fprintf(w, "would %s\n", sanitize(change.action))
		if change.warning != "" {
			a.warn(w, "%s", sanitize(change.warning))
		}
		if plan := result.Plan; plan != nil {
			a.printPlanReport(w, plan.Report)
			for _, step := range plan.LaterSteps {
				a.printPlanReport(w, api.PlanReport{Done: step.Report.Done})
			}
			if plan.Final != nil && len(plan.LaterSteps) > 0 {
				a.printPlanReport(w, api.PlanReport{Refused: plan.Final.Refused, Waits: plan.Final.Waits})
			}
		}
		fmt.Fprintln(w, "dry run: nothing was changed")
	})
	if err != nil {
		return err
	}
	return errDryRun
}

// confirmRemoval confirms the removal of the object called name. With --dry-run it
// checks that listAll returns an object with that name.
func confirmRemoval[T any](a *app, c *cobra.Command, kind, name string, listAll func(context.Context) ([]T, error), nameOf func(T) string) error {
	return a.confirmChange(c, pendingChange{action: "remove " + kind + " " + name, verify: func() error {
		all, err := listAll(c.Context())
		if err == nil && !slices.ContainsFunc(all, func(t T) bool { return strings.EqualFold(nameOf(t), name) }) {
			return api.Problemf(api.CodeNotFound, "%s %q not found", kind, name)
		}
		return err
	}})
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
