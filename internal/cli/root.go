package cli

import (
	"context"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/admincmd"
	"muster.internal/internal/cli/applycmd"
	"muster.internal/internal/cli/auditcmd"
	"muster.internal/internal/cli/authcmd"
	"muster.internal/internal/cli/bootcmd"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/devcmd"
	"muster.internal/internal/cli/diskcmd"
	"muster.internal/internal/cli/imagecmd"
	"muster.internal/internal/cli/initcmd"
	"muster.internal/internal/cli/machinecmd"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/secretcmd"
	"muster.internal/internal/cli/statuscmd"
	"muster.internal/internal/cli/webhookcmd"
)

// Run executes the command line args in e and returns the exit code.
func Run(ctx context.Context, e cmdutil.Env, args []string) int {
	a := &cmdutil.App{Env: e}
	return a.Execute(ctx, NewRoot(a), args)
}

const rootLong = `muster manages servers through their whole lifecycle: network boot, approval, disk
setup, configuration and removal.

Connection settings:
  MUSTER_URL  --url       control plane URL (https://HOST:PORT)
  MUSTER_KEY  --key-file  API key or operator token
  MUSTER_CA   --ca        PEM file of the control plane's CA

Flags override the environment, which overrides the context saved by "muster auth login".
Without any of these, muster logs in to your local control plane until its initial
password is changed. Credentials are never passed as arguments, which other users on
the host could read. To work with several control planes, see "muster auth context --help".

Wherever a machine's UUID is expected, you can use its serial number, hostname, MAC
address or UUID prefix, as long as it matches only one machine.

Results go to standard output and everything else to standard error. Color is used only
on terminals; set NO_COLOR to disable it. "muster help scripting" describes --yes,
--dry-run, --wait, --watch and --output.

Exit codes:
  0  success
  1  refused or failed, or the setup, apply or health check shown has failed
  2  invalid flags, arguments or input
  3  control plane unreachable
  4  not found
  5  not logged in, or permission denied
  6  conflict with the current state (the error lists the allowed actions)`

// NewRoot builds the command tree. Each invocation and test gets its own, so there is
// no package-level state.
func NewRoot(a *cmdutil.App) *cobra.Command {
	root := &cobra.Command{
		Use:   "muster",
		Short: "Manage servers from network boot to removal",
		Long:  rootLong,
		Example: `  # Run a local fleet of six simulated machines
  muster dev --machines 6 --dir ./dev
  . ./dev/dev.env

  # See what needs attention, and preview a machine's setup
  muster status
  muster machine approve 8CX2P53 --dry-run`,
		SilenceUsage:  true,
		SilenceErrors: true,
	}
	cmdutil.AddSections(root,
		cmdutil.NewSection("Overview", initcmd.Init(a), statuscmd.Status(a), statuscmd.Doctor(a)),
		cmdutil.NewSection("Hardware", machinecmd.Machine(a), diskcmd.Disk(a), imagecmd.Image(a), bootcmd.Boot(a)),
		cmdutil.NewSection("Workload", applycmd.Apply(a), applycmd.Export(a), modulecmd.Module(a), rolloutcmd.Rollout(a), secretcmd.Secret(a)),
		cmdutil.NewSection("Site", authcmd.Auth(a), auditcmd.Audit(a), webhookcmd.Webhook(a), admincmd.Admin(a)),
		cmdutil.NewSection("Other", devcmd.Dev(a), versionCmd(a)))
	cmdutil.AddSections(root, cmdutil.NewSection("Node", machinecmd.Node(a), machinecmd.Registration(a)))

	cmdutil.AddSections(root, cmdutil.NewSection("Layout", machinecmd.Layout(a)))

	cmdutil.AddSections(root, cmdutil.NewSection("Event", auditcmd.Events(a)))

	root.SetHelpCommandGroupID("Other")
	root.SetCompletionCommandGroupID("Other")
	root.AddCommand(helpTopics()...)
	a.Configure(root)
	return root
}
