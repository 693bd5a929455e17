// Package cmdutil holds what the commands of muster share: the connection to the control plane, flags,
// confirmation, waiting, output and exit codes.
package cmdutil

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/trait"
)

// App holds the environment and global flags of one invocation.
type App struct {
	Env
	URLFlag, keyFile, caFlag string
	ContextFlag              string
	Flags                    sharedFlags
	Output                   string // one of outputFormats

	// lastCommand is the path of the command being run, for use in hints.
	lastCommand string
	flagChanged func(name string) bool // reports whether a flag was given; nil until flags are parsed
	titles      map[string]string      // cache of node display names, by ID
	Client      Fleet                  // cached by Connect
	isOperator  bool                   // whether Client uses an operator's token rather than an API key
	completions map[completionKey]cobra.CompletionFunc
	stages      *stageReporter
	helpErr     error // set when help was requested for an unknown command

	hasPrintedList bool // a List has been printed as CSV or as names
}

// Configure prepares the tree of commands below root for Execute. It adds the global flags, and
// gives each command the flags that its traits (see package trait) call for.
func (a *App) Configure(root *cobra.Command) {
	root.SetIn(a.Stdin)
	root.SetErr(a.Stderr)
	root.SetFlagErrorFunc(FlagError)
	requireSubcommand(root)
	pf := root.PersistentFlags()
	pf.StringVar(&a.URLFlag, "url", "", "control plane URL, https://HOST:PORT (MUSTER_URL)")
	pf.StringVar(&a.keyFile, "key-file", "", "file containing an API key or operator token, or - for standard input (MUSTER_KEY holds the key itself)")
	pf.StringVar(&a.caFlag, "ca", "", "PEM file of the control plane's certificate authority (MUSTER_CA)")
	pf.StringVar(&a.ContextFlag, "context", "", "saved context to use instead of the current one (MUSTER_CONTEXT)")
	a.Output = "table"
	pf.VarP(choiceFlag[string]{&a.Output, outputFormats}, "output", "o", "output format: "+JoinOr(outputFormats))

	a.addSharedFlags(root)
	a.rejectUnknownHelp(root)
	root.CompletionOptions.SetDefaultShellCompDirective(cobra.ShellCompDirectiveNoFileComp)
}

// Execute runs the command line args in the tree below root, prints any error, and returns the exit code.
func (a *App) Execute(ctx context.Context, root *cobra.Command, args []string) int {
	a.reportStages()
	out := &errWriter{w: a.Stdout}
	a.Stdout = out
	root.SetOut(out)
	if len(args) > 0 && strings.HasPrefix(args[0], cobra.ShellCompRequestCmd) {
		// Completions are registered only when the shell asks for them, because registering visits every
		// flag of every command, and Cobra never frees a registered function.
		a.completeCommonWords(root)
		a.registerCompletions(root)
	}
	root.SetArgs(args)
	started := false // whether the command line passed validation, so that the command itself ran
	root.PersistentPreRunE = func(c *cobra.Command, positional []string) error {
		c.SetContext(context.WithValue(WithTraits(c.Context(), trait.Of(c)), appKey{}, a))
		a.lastCommand, a.flagChanged = c.CommandPath(), c.Flags().Changed
		if err := ValidateNonEmpty(c, positional); err != nil {
			return err
		}
		if err := validateFlagsAreUsed(c, args); err != nil {
			return err
		}
		if err := a.validateSharedFlags(c); err != nil {
			return err
		}
		started = true
		a.Color = a.Color && !a.PrintsBareList()
		return nil
	}
	cmd, err := root.ExecuteContextC(ctx)
	switch {
	case err != nil:
		// The error is reported below.
	case a.helpErr != nil:
		err = a.helpErr
	case out.err != nil: // The command succeeded, but its output was lost.
		err = fmt.Errorf("cannot write output: %w", out.err)
	default:
		return ExitOK
	}
	if !started { // Cobra rejected the flags, arguments or command name.
		a.lastCommand = cmd.CommandPath()
		a.Output = cmp.Or(requestedFormat(args), a.Output) // Parsing may have stopped before --output.
		if !errors.As(err, new(*UsageError)) {
			err = Usagef("%s", strings.TrimSpace(err.Error()))
		}
	}
	a.PrintError(err)
	return ExitCode(err)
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

// rejectUnknownHelp makes help for an unknown command an error. Cobra would print the
// parent command's help instead, and the user might not notice the mistake.
func (a *App) rejectUnknownHelp(root *cobra.Command) {
	// Handle "muster GROUP UNKNOWN --help". A help function cannot fail, so Execute reports helpErr.
	help := root.HelpFunc()
	root.SetHelpFunc(func(c *cobra.Command, args []string) {
		if rest := c.Flags().Args(); IsGroup(c) && len(rest) > 0 {
			// A group's argument validator produces the error for an unknown subcommand.
			a.helpErr, a.lastCommand = c.Args(c, rest), c.CommandPath()
			return
		}
		help(c, args)
	})

	// Handle "muster help GROUP UNKNOWN".
	root.InitDefaultHelpCmd()
	for _, c := range root.Commands() {
		if c.Name() == "help" {
			c.Run, c.Example = nil, "  muster help machine expunge"
			c.RunE = func(c *cobra.Command, args []string) error {
				topic, rest, err := c.Root().Find(args)
				switch {
				case err != nil:
					return err
				case IsGroup(topic) && len(rest) > 0:
					return topic.Args(topic, rest)
				}
				topic.InitDefaultHelpFlag()
				return topic.Help()
			}
		}
	}
}

// Must panics on an error that only a bug can cause.
func Must(err error) {
	if err != nil {
		panic(fmt.Sprintf("muster: %v", err))
	}
}

// OrZero returns *p, or the zero value if p is nil.
func OrZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}
