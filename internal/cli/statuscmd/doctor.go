package statuscmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// Doctor returns the command "muster doctor".
func Doctor(a *cmdutil.App) *cobra.Command {
	var bundle bool
	c := &cobra.Command{
		Use:   "doctor [FILE]",
		Short: "Check the control plane and the connection to it",
		Long: `Check the control plane and the connection to it, and print the next step for each
problem. "muster status" covers the machines and their workloads instead.

The first checks run on this computer and need no credentials: name resolution, TCP, TLS
and readiness for each address, then this computer's clock. The replica that answers checks
the database, disk space, the audit log, recovery mode, backups, the other replicas,
certificates, clocks, booters and the files of images. A read-only key is enough.

The exit code is 0 if no check failed, even with warnings. It is 1 if one failed, 3 if the
control plane is unreachable or unavailable, and 5 if the credentials do not work.

--bundle writes a .tar.gz archive for someone who helps you with a problem, to FILE if you
give one. It holds versions, the results of "muster doctor" and "muster status", the
configuration, metrics, the newest 1,000 events of the audit log, and the machines and nodes.

Only listed fields are copied. The archive has no secrets, keys, tokens, passwords,
declarations, module definitions, kernel arguments, provider or webhook URLs, labels, notes
or logs. It does have host names, addresses, serial numbers and operators' names. A part that
cannot be read is left out with a warning, so --bundle also works while the control plane is
down. It never overwrites a file.`,
		Example: `  muster doctor
  muster doctor -o json | jq -e 'all(.checks[]; .status == "ok")'
  muster doctor --bundle /tmp/case-1234.tar.gz`,
		RunE: func(c *cobra.Command, args []string) error {
			defer a.BeginStage("running the checks")()
			if bundle {
				return writeSupportBundle(c.Context(), a, args)
			}
			if len(args) > 0 {
				return cmdutil.Usagef("%s: unexpected argument %q; FILE needs --bundle", c.CommandPath(), args[0])
			}
			e, err := examine(c.Context(), a)
			if err != nil {
				return err
			}
			if err := a.PrintResult(e.Diagnosis, func(w io.Writer) { printChecks(a, w, e.Checks) }); err != nil {
				return err
			}
			return e.verdict()
		},
	}
	c.Flags().BoolVar(&bundle, "bundle", false, "collect diagnostic data into an archive without secrets")
	return c
}

// An examination holds the results of all checks that could run.
type examination struct {
	api.Diagnosis
	server *api.Version // nil if no address answered
	// stopped is the code of the problem that kept the control plane's own checks from running, or empty
	// if they ran.
	stopped api.Code
}

func (e *examination) add(name string, status api.CheckStatus, message, next string) {
	e.Checks = append(e.Checks, api.DoctorCheck{Name: name, Status: status, Message: message, Next: next})
}

// verdict returns the error that determines the command's exit code, or nil if all checks ran and
// none failed.
func (e *examination) verdict() error {
	const hint = "follow the next step of each failed check"
	if e.stopped != "" {
		return cmdutil.WithHint(api.Problemf(e.stopped, "the control plane's own checks could not run"), hint)
	}
	if n := e.Count(api.CheckFailed); n > 0 {
		return cmdutil.WithHint(errors.New(api.Count(n, "check")+" failed"), hint)
	}
	return nil
}

// examine runs the checks. It returns an error only if the connection settings are invalid or
// ctx ends.
func examine(ctx context.Context, a *cmdutil.App) (*examination, error) {
	conn, err := a.ResolveConnection()
	var loginErr error
	if api.IsCode(err, api.CodeUnauthenticated) {
		// There is no usable login. The connection checks need none, so go on without credentials.
		loginErr = err
		conn, err = a.ResolveConnectionFor(true)
	}
	if err != nil {
		return nil, err
	}
	probes, err := probeAddresses(ctx, a, conn)
	if err != nil {
		return nil, err
	}

	e := new(examination)
	if i := slices.IndexFunc(probes, func(p addressProbe) bool { return p.version != nil }); i < 0 {
		e.stopped = api.CodeUnavailable
	} else {
		e.server = probes[i].version
		e.checkThisComputer(probes[i].skew)
		if loginErr != nil {
			addServerChecks(a, e, api.Diagnosis{}, loginErr)
		} else {
			d, err := diagnose(ctx, a, conn, probes)
			addServerChecks(a, e, d, err)
		}
	}

	// The connection checks are listed first, but added last because diagnose may have revised them.
	for i, p := range probes {
		e.Checks = slices.Insert(e.Checks, i, p.check)
	}
	return e, ctx.Err()
}

// checkThisComputer compares the local clock and version with the control plane's. skew is how
// far the local clock is ahead.
func (e *examination) checkThisComputer(skew time.Duration) {
	if skew == 0 {
		e.add("local-clock", api.CheckOK, "agrees with the control plane within a minute", "")
	} else {
		e.add("local-clock", api.CheckWarning, "this computer's clock is "+api.DescribeClockSkew(skew)+" the control plane's", "synchronize both with NTP")
	}
	if e.server.Capability == api.Capability {
		e.add("version", api.CheckOK, fmt.Sprintf("muster %s, musterd %s", api.Build, e.server.Version), "")
	} else {
		message := fmt.Sprintf("muster %s has capability %d, and musterd %s has %d",
			api.Build, api.Capability, e.server.Version, e.server.Capability)
		e.add("version", api.CheckWarning, message, "upgrade the older of the two")
	}
}

// diagnose returns the results of the control plane's own checks. It also revises probes, the results
// of connecting to each replica's address: a failure becomes a warning if the control plane reports
// that the replica was stopped or removed.
func diagnose(ctx context.Context, a *cmdutil.App, conn cmdutil.Connection, probes []addressProbe) (api.Diagnosis, error) {
	f, err := a.ConnectTo(ctx, conn)
	if err != nil {
		return api.Diagnosis{}, err
	}
	d, err := f.Diagnose(ctx)
	if err != nil {
		return d, err
	}
	downgradeStoppedReplicas(ctx, f, conn, probes)
	return d, nil
}

// addServerChecks adds the control plane's own checks in d to e. If err is not nil, it instead adds one
// failed check that explains why those checks could not run.
func addServerChecks(a *cmdutil.App, e *examination, d api.Diagnosis, err error) {
	switch cmdutil.ExitCode(err) {
	case cmdutil.ExitOK:
		e.Checks, e.Settings = append(e.Checks, d.Checks...), d.Settings
	case cmdutil.ExitForbidden:
		e.stopped = api.CodeUnauthenticated
		e.add("credentials", api.CheckFailed, describeFailure(err), cmp.Or(a.HintFor(err), "log in as an operator, or use a key with the scope read_only"))
	default:
		e.stopped = api.CodeUnavailable
		next := "check the database, and read the log on the control plane's host: journalctl -u musterd"
		if p := new(api.Problem); errors.As(err, &p) && p.Type == api.TypeRecovery {
			next = "log in as an operator, and run muster admin recovery show"
		}
		e.add("diagnosis", api.CheckFailed, describeFailure(err), next)
	}
}

func printChecks(a *cmdutil.App, w io.Writer, checks []api.DoctorCheck) {
	width := 0
	for _, c := range checks {
		width = max(width, len(c.Name))
	}
	for _, c := range checks {
		status := a.Colorize(cmdutil.StyleOf(display.SeverityOf(c.Status)), fmt.Sprintf("%-7s", c.Status))
		fmt.Fprintf(w, "%s  %-*s  %s\n", status, width, display.Clean(c.Name), display.Clean(c.Message))
		if c.Next != "" {
			indent := len("warning  ") + width // the next step is aligned with the message
			fmt.Fprintf(w, "%*s  next: %s\n", indent, "", display.Clean(c.Next))
		}
	}
}
