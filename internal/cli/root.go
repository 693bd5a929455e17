package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// app holds the environment and global flags of one invocation.
type app struct {
	env
	urlFlag, keyFile, caFlag string
	contextFlag              string
	shared                   sharedFlags
	output                   string // one of outputFormats
	// lastCommand is the path of the command being run, for use in hints.
	lastCommand string
	flagChanged func(name string) bool // reports whether a flag was given; nil until flags are parsed
	titles      map[string]string      // cache of node display names, by ID
	client      fleet                  // cached by connect
	completions map[completionKey]cobra.CompletionFunc
	helpErr     error // set when help was requested for an unknown command
}

// run executes the command line args in e and returns the exit code.
func run(ctx context.Context, e env, args []string) int {
	a := &app{env: e}
	return a.execute(ctx, a.rootCmd(), args)
}

// configure completes the tree below root: it adds the global flags, and the flags that each
// command's traits call for.
func (a *app) configure(root *cobra.Command) {
	root.SetIn(a.stdin)
	root.SetErr(a.stderr)
	root.SetFlagErrorFunc(flagError)
	requireSubcommand(root)
	pf := root.PersistentFlags()
	pf.StringVar(&a.urlFlag, "url", "", "control plane URL, https://HOST:PORT (MUSTER_URL)")
	pf.StringVar(&a.keyFile, "key-file", "", "file containing an API key or operator token, or - for standard input (MUSTER_KEY holds the key itself)")
	pf.StringVar(&a.caFlag, "ca", "", "PEM file of the control plane's certificate authority (MUSTER_CA)")
	pf.StringVar(&a.contextFlag, "context", "", "saved context to use instead of the current one (MUSTER_CONTEXT)")
	a.output = "table"
	pf.VarP(choiceFlag[string]{&a.output, outputFormats}, "output", "o", "output format: "+joinOr(outputFormats))

	a.addSharedFlags(root)
	a.rejectUnknownHelp(root)
	root.CompletionOptions.SetDefaultShellCompDirective(cobra.ShellCompDirectiveNoFileComp)
}

// execute runs the command line args in the tree below root, prints any error, and returns the exit code.
func (a *app) execute(ctx context.Context, root *cobra.Command, args []string) int {
	out := &errWriter{w: a.stdout}
	a.stdout = out
	root.SetOut(out)
	if len(args) > 0 && strings.HasPrefix(args[0], cobra.ShellCompRequestCmd) {
		a.completeCommonWords(root)
		a.registerCompletions(root) // visits every flag, and Cobra never frees what is registered
	}
	root.SetArgs(args)
	started := false
	root.PersistentPreRunE = func(c *cobra.Command, positional []string) error {
		a.lastCommand, a.flagChanged = c.CommandPath(), c.Flags().Changed
		if err := validateNonEmpty(c, positional); err != nil {
			return err
		}
		if err := validateFlagsAreUsed(c, args); err != nil {
			return err
		}
		if err := a.validateSharedFlags(c); err != nil {
			return err
		}
		started = true
		return nil
	}
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		err = a.helpErr
	}
	if err == nil && out.err != nil { // The command succeeded, but its output was lost.
		err = fmt.Errorf("cannot write output: %w", out.err)
	}
	if err == nil {
		return exitOK
	}
	if !started { // Cobra rejected the flags, arguments or command name.
		a.lastCommand = cmd.CommandPath()
		if format := requestedFormat(args); format != "" { // Parsing may have stopped before it reached --output.
			a.output = format
		}
		if !errors.As(err, new(*usageError)) {
			err = usagef("%s", strings.TrimSpace(err.Error()))
		}
	}
	a.printError(err)
	return exitCode(err)
}

// requestedFormat returns "json" or "yaml" if unparsed arguments request that output
// format, and "" otherwise.
func requestedFormat(args []string) string {
	for i, arg := range args {
		if arg == "--" {
			break
		}
		if (arg == "-o" || arg == "--output") && i+1 < len(args) {
			arg += "=" + args[i+1]
		}
		for _, format := range []string{"json", "yaml"} {
			if arg == "-o"+format || arg == "-o="+format || arg == "--output="+format {
				return format
			}
		}
	}
	return ""
}

const rootLong = `muster manages servers through their whole lifecycle: network boot, approval, disk
setup, configuration and removal.

Connection settings:
  MUSTER_URL  --url       control plane URL (https://HOST:PORT)
  MUSTER_KEY  --key-file  API key or operator token
  MUSTER_CA   --ca        PEM file of the control plane's CA

Flags override the environment, which overrides the context saved by "muster login".
Without any of these, muster logs in to your local control plane until its initial
password is changed. Credentials are never passed as arguments, which other users on
the host could read. To work with several control planes, see "muster context --help".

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

// rootCmd builds the command tree. Each invocation and test gets its own, so there is
// no package-level state.
func (a *app) rootCmd() *cobra.Command {
	root := &cobra.Command{
		Use:   "muster",
		Short: "Manage servers from network boot to removal",
		Long:  rootLong,
		Example: `  # Run a local fleet of six simulated machines
  muster dev --machines 6 --dir ./dev
  . ./dev/dev.env

  # See what needs attention, and preview a machine's setup
  muster status
  muster registration approve-setup 8CX2P53 --dry-run`,
		SilenceUsage:  true,
		SilenceErrors: true,
	}
	addHelpSections(root,
		newHelpSection("Overview", a.statusCmd(), a.doctorCmd(), a.replicasCmd(), a.machineCmd(), a.explainCmd()),
		newHelpSection("Machine", a.registrationCmd(), a.nodeCmd(), a.powerCmd(), a.bmcCmd(), a.diskCmd(), a.erasureCmd(), a.quorumCmd(), a.firmwareCmd(), a.packageCmd(), a.claimCmd()),
		newHelpSection("Workload", a.applyCmd(), a.exportCmd(), a.moduleCmd(), a.rolloutCmd(), a.budgetCmd(), a.blueprintCmd(), a.placementCmd(), a.planCmd(), a.providerCmd(), a.secretCmd()),
		newHelpSection("Network Boot", a.bootCmd(), a.policyCmd(), a.imageCmd(), a.booterCmd(), a.layoutCmd()),
		newHelpSection("Access", a.loginCmd(), a.logoutCmd(), a.contextCmd(), a.operatorCmd(), a.keyCmd(), a.caCmd(), a.masterKeyCmd(), a.windowCmd(), a.tokenCmd()),
		newHelpSection("History", a.eventsCmd(), a.auditCmd(), a.recoveryCmd(), a.webhookCmd()),
		newHelpSection("Development", a.devCmd(), a.labCmd()),
		newHelpSection("Other", a.ansibleInventoryCmd(), a.supportBundleCmd(), a.versionCmd()))
	root.SetHelpCommandGroupID("Other")
	root.SetCompletionCommandGroupID("Other")
	root.AddCommand(helpTopics()...)
	a.configure(root)
	return root
}

// groupCmd returns a command that only contains subcommands.
func groupCmd(use, short, long string, subs ...*cobra.Command) *cobra.Command {
	c := &cobra.Command{Use: use, Short: short, Long: long}
	requireSubcommand(c)
	addSubcommands(c, subs...)
	return c
}

// requireSubcommand makes c fail with a list of its subcommands, or with suggestions if
// the given one is unknown.
func requireSubcommand(c *cobra.Command) {
	c.SuggestionsMinimumDistance = 2
	c.Args = func(c *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		if s := slices.Compact(c.SuggestionsFor(args[0])); len(s) > 0 {
			return usagef("unknown command %q for %q: did you mean %s?", args[0], c.CommandPath(), strings.Join(s, " or "))
		}
		if !c.HasParent() { // The root has too many commands to list.
			return usagef("unknown command %q for %q", args[0], c.CommandPath())
		}
		return usagef("unknown command %q for %q; available commands: %s", args[0], c.CommandPath(), strings.Join(subcommandNames(c), ", "))
	}
	c.RunE = func(c *cobra.Command, _ []string) error {
		if !c.HasParent() && !slices.Contains([]string{"json", "yaml"}, c.Flag("output").Value.String()) { // A bare "muster" prints the help.
			return c.Help()
		}
		return usagef("%s: missing subcommand: %s", c.CommandPath(), strings.Join(subcommandNames(c), ", "))
	}
}

// subcommandNames returns the names of c's available subcommands.
func subcommandNames(c *cobra.Command) (verbs []string) {
	for _, s := range c.Commands() {
		if s.IsAvailableCommand() {
			verbs = append(verbs, s.Name())
		}
	}
	return verbs
}

// rejectUnknownHelp makes help for an unknown command an error. Cobra would print the
// parent's help, which looks like an answer.
func (a *app) rejectUnknownHelp(root *cobra.Command) {
	help := root.HelpFunc()
	root.SetHelpFunc(func(c *cobra.Command, args []string) {
		if rest := c.Flags().Args(); c.HasSubCommands() && len(rest) > 0 {
			a.helpErr, a.lastCommand = c.Args(c, rest), c.CommandPath()
			return
		}
		help(c, args)
	})
	root.InitDefaultHelpCmd()
	for _, c := range root.Commands() {
		if c.Name() == "help" {
			c.Run, c.Example = nil, "  muster help node expunge"
			c.RunE = func(c *cobra.Command, args []string) error {
				about, rest, err := c.Root().Find(args)
				switch {
				case err != nil:
					return err
				case about.HasSubCommands() && len(rest) > 0:
					return about.Args(about, rest)
				}
				about.InitDefaultHelpFlag()
				return about.Help()
			}
		}
	}
}

// exactArgs validates the number of arguments and names the missing ones.
func exactArgs(want ...string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		switch {
		case len(args) < len(want):
			return usagef("%s: missing %s", c.CommandPath(), strings.Join(want[len(args):], " "))
		case len(args) > len(want):
			return usagef("%s: unexpected argument %q", c.CommandPath(), args[len(want)])
		}
		return nil
	}
}

// must panics on an error that only a bug can cause.
func must(err error) {
	if err != nil {
		panic(fmt.Sprintf("muster: %v", err))
	}
}

// usageArgs validates the number of arguments against c's usage line, in which brackets mark an
// optional argument and three dots one that may be repeated.
func usageArgs(c *cobra.Command, args []string) error {
	use, _, _ := strings.Cut(c.Use, " --")
	required, optional, _ := strings.Cut(use, " [")
	want := strings.Fields(strings.TrimSuffix(required, "..."))[1:]
	most := len(want) + len(strings.Fields(optional))
	if strings.Contains(use, "...") {
		most = len(args)
	}
	if len(args) < len(want) {
		return exactArgs(want...)(c, args)
	} else if len(args) > most {
		return usagef("%s: unexpected argument %q", c.CommandPath(), args[most])
	}
	return nil
}
