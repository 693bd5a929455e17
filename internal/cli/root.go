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
	output                   string // table or json
	// lastCommand is the path of the command being run, for use in hints.
	lastCommand string
	titles      map[string]string // cache of node display names, by ID
	helpErr     error             // set when help was requested for an unknown command
}

// run executes the command line args in e and returns the exit code.
func run(ctx context.Context, e env, args []string) int {
	a := &app{env: e}
	out := &errWriter{w: e.stdout}
	a.stdout = out
	root := a.rootCmd()
	root.SetArgs(args)
	started := false
	root.PersistentPreRunE = func(c *cobra.Command, args []string) error {
		a.lastCommand = c.CommandPath()
		if err := validateNonEmpty(c, args); err != nil {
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
		if wantsJSON(args) { // Parsing may have stopped before it reached --output.
			a.output = "json"
		}
		if !errors.As(err, new(*usageError)) {
			err = usagef("%s", strings.TrimSpace(err.Error()))
		}
	}
	a.printError(err)
	return exitCode(err)
}

// wantsJSON reports whether unparsed arguments request JSON output.
func wantsJSON(args []string) bool {
	for i, arg := range args {
		switch arg {
		case "--":
			return false
		case "-ojson", "-o=json", "--output=json":
			return true
		case "-o", "--output":
			if i+1 < len(args) && args[i+1] == "json" {
				return true
			}
		}
	}
	return false
}

const rootLong = `muster manages servers through their whole lifecycle: network boot, approval, disk
setup, configuration and removal.

Connection settings:
  MUSTER_URL  --url       control plane URL (https://HOST:PORT)
  MUSTER_KEY  --key-file  API key or operator token
  MUSTER_CA   --ca        PEM file of the control plane's CA

Flags override the environment, which overrides the session saved by "muster login".
Without any of these, muster logs in to your local control plane until its initial
password is changed. Credentials are never passed as arguments, which other users on
the host could read.

Wherever a machine's UUID is expected, you can use its serial number, hostname, MAC
address or UUID prefix, as long as it matches only one machine.

Results go to standard output and everything else to standard error. --output json
prints API objects, and prints errors as one JSON object on standard error. Color is
used only on terminals; set NO_COLOR to disable it.

Exit codes:
  0  success
  1  refused or failed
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

  # List machines that are waiting for approval, and preview one's setup
  muster registration ls --state awaiting_setup
  muster registration plan-setup 8CX2P53`,
		SilenceUsage:  true,
		SilenceErrors: true,
	}
	root.SetIn(a.stdin)
	root.SetOut(a.stdout)
	root.SetErr(a.stderr)
	root.SetFlagErrorFunc(flagError)
	requireSubcommand(root)
	pf := root.PersistentFlags()
	pf.StringVar(&a.urlFlag, "url", "", "control plane URL, https://HOST:PORT (MUSTER_URL)")
	pf.StringVar(&a.keyFile, "key-file", "", "file containing an API key or operator token, or - for standard input (MUSTER_KEY holds the key itself)")
	pf.StringVar(&a.caFlag, "ca", "", "PEM file of the control plane's certificate authority (MUSTER_CA)")
	a.output = "table"
	pf.VarP(choiceFlag[string]{&a.output, []string{"table", "json"}}, "output", "o", "output format: table or json")
	must(root.RegisterFlagCompletionFunc("output", cobra.FixedCompletions([]string{"table", "json"}, cobra.ShellCompDirectiveNoFileComp)))

	about := func(id, title string, cs ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: id, Title: title})
		for _, c := range cs {
			c.GroupID = id
		}
		root.AddCommand(cs...)
	}
	about("machines", "Machine Commands:", a.registrationCmd(), a.nodeCmd(), a.diskCmd(), a.firmwareCmd(), a.claimCmd(), a.machineCmd())
	about("fleet", "Workload Commands:", a.moduleCmd(), a.blueprintCmd(), a.placementCmd(), a.planCmd(), a.explainCmd())
	about("boot", "Network Boot Commands:", a.bootCmd(), a.policyCmd(), a.imageCmd(), a.booterCmd(), a.layoutCmd())
	about("doors", "Access Commands:", a.loginCmd(), a.logoutCmd(), a.operatorCmd(), a.keyCmd(), a.windowCmd(), a.tokenCmd(), a.providerCmd(), a.secretCmd())
	about("history", "History Commands:", a.eventsCmd(), a.auditCmd())
	about("try", "Development Commands:", a.devCmd(), a.labCmd())
	about("self", "Other Commands:", a.versionCmd())
	root.SetHelpCommandGroupID("self")
	root.SetCompletionCommandGroupID("self")
	a.rejectUnknownHelp(root)
	a.registerCompletions(root)
	root.CompletionOptions.SetDefaultShellCompDirective(cobra.ShellCompDirectiveNoFileComp)
	return root
}

// groupCmd returns a command that only contains subcommands.
func groupCmd(use, short, long string, subs ...*cobra.Command) *cobra.Command {
	c := &cobra.Command{Use: use, Short: short, Long: long}
	requireSubcommand(c)
	for _, s := range subs { // Suggest these commands for the names that other tools use.
		switch s.Name() {
		case "ls":
			s.SuggestFor = []string{"list"}
		case "rm", "revoke":
			s.SuggestFor = []string{"delete", "remove"}
		}
	}
	c.AddCommand(subs...)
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
		if !c.HasParent() && c.Flag("output").Value.String() != "json" { // A bare "muster" prints the help.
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

// optionalArgs validates that there are no more arguments than names in want.
func optionalArgs(want ...string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		if len(args) > len(want) {
			return usagef("%s: unexpected argument %q", c.CommandPath(), args[len(want)])
		}
		return nil
	}
}
