package rolloutcmd

import (
	"context"
	"fmt"
	"io"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// checkCompletedReboot warns about the nodes that a completed reboot rollout left out,
// and fails if that is all of them.
func checkCompletedReboot(a *cmdutil.App, r api.Rollout) error {
	for _, n := range r.Nodes {
		if n.Step != api.RebootDone && n.Step != api.RebootUnchanged {
			a.Warn(a.Stderr, "node %s was not verified: %s", n.Title, n.Reason)
		}
	}
	if r.Verified == 0 {
		return cmdutil.WithHint(fmt.Errorf("the %s verified no node", r.Title()), "muster rollout status "+r.ID)
	}
	return nil
}

// waitForRebootRollback returns the condition that the nodes of an undone reboot rollout
// run their previous images.
func waitForRebootRollback(a *cmdutil.App, f api.Fleet, undone api.Rollout) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		if !undone.ChangedImages() {
			return "", nil
		}
		all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{})
		if err != nil {
			return "", err
		}
		if i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.RollbackOf == undone.ID }); i >= 0 {
			return WaitForRollout(a, f, &all[i])(ctx)
		}
		d, err := f.Rollout(ctx, undone.ID)
		if err == nil && d.Stopped != "" {
			err = planningStoppedError(d.Stopped)
		}
		return "the rollback to start", err
	}
}

// printRebootNodes prints the nodes of a reboot rollout, those that need attention first.
func printRebootNodes(a *cmdutil.App, w io.Writer, all []api.RolloutNode) {
	rows := cmdutil.Rows(display.RebootNodes(all), func(n api.RolloutNode) []any {
		return []any{n.Title, n.Step, n.Image.Name, n.Previous.Name, cmdutil.Plain(n.Reason)}
	})
	printRolloutTable(a, w, []string{"NODE", "STEP", "IMAGE", "PREVIOUS", "REASON"}, rows)
}
