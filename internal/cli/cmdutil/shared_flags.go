package cmdutil

import (
	"cmp"
	"errors"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/trait"
)

// sharedFlags holds the flags that mean the same on every command that has them.
// "muster help scripting" describes them to users.
type sharedFlags struct {
	Yes     bool
	Serial  string
	DryRun  bool
	Wait    bool
	timeout DurationFlag
	Watch   bool

	noHeaders bool

	AbandonData []string // modules whose data the user agrees to abandon

	Selection *selection // the objects that --selector matches; nil until they have been looked up
}

// addSharedFlags adds shared flags, such as --yes and --dry-run, and shared help text to c and all its
// subcommands. Which of them a command gets depends on the traits in its annotations; see package trait.
func (a *App) addSharedFlags(c *cobra.Command) {
	for _, sub := range c.Commands() {
		a.addSharedFlags(sub)
	}
	f, traits := c.Flags(), trait.Of(c)
	if traits == 0 && f.Lookup("selector") == nil {
		return
	}
	if traits.Has(trait.Removal) {
		c.Long = cmp.Or(c.Long, c.Short+".") + "\n\nSee \"muster help removal\" to choose between the removal commands."
	}
	if AcceptsYes(c) {
		f.BoolVarP(&a.Flags.Yes, "yes", "y", false, "skip the confirmation prompt")
	}
	if AcceptsSerial(c) {
		f.StringVar(&a.Flags.Serial, "serial", "", `serial number of the target; required with --yes (see "muster help scripting")`)
	}
	if traits.Has(trait.ImpactChecked) {
		f.StringArrayVar(&a.Flags.AbandonData, "abandon-data", nil, "module whose data may be abandoned; required with --yes to do so (repeatable)")
	}
	if traits.Has(trait.Previewable) {
		f.BoolVar(&a.Flags.DryRun, "dry-run", false, "print what would be done and change nothing")
		// A command returns errDryRun to stop after it has printed its preview. Turn that into success.
		run := c.RunE
		c.RunE = func(c *cobra.Command, args []string) error {
			if err := run(c, args); !errors.Is(err, errDryRun) {
				return err
			}
			return nil
		}
	}
	if traits.Has(trait.Disruptive) && f.Lookup("reason") == nil {
		OptionalReason(c)
	}
	if traits.Has(trait.Async) {
		f.BoolVar(&a.Flags.Wait, "wait", false, "wait until the change has taken effect; exit with 1 if it fails")
		DurationVar(f, &a.Flags.timeout, "timeout", time.Second, 30*24*time.Hour, "with --wait, give up after this long (default: no limit)")
		FlagExcludes(c, "wait", "dry-run")
	}
	if traits.Has(trait.Watchable) {
		f.BoolVarP(&a.Flags.Watch, "watch", "w", false, "print the list again whenever it changes, until interrupted")
		f.BoolVar(&a.Flags.noHeaders, "no-headers", false, "omit the line of column names")
		if f.Lookup("follow") == nil { // A command with --follow streams new entries instead of polling.
			c.RunE = a.withWatch(c.RunE)
		}
	}
}

// validateSharedFlags rejects combinations of shared flags that c cannot honor.
func (a *App) validateSharedFlags(c *cobra.Command) error {
	s := a.Flags
	hasSelector := c.Flags().Changed("selector")
	needsSerialFlag := s.Yes && trait.Has(c, trait.SerialRequired)
	switch {
	case a.PrintsBareList() && !trait.Has(c, trait.Watchable):
		return Usagef("--output %s applies only to lists", a.Output)
	case s.timeout != 0 && !s.Wait && !isPacedByDefault(c):
		return Usagef("--timeout requires --wait")
	case len(s.AbandonData) > 0 && !s.Yes:
		return Usagef("--abandon-data requires --yes; without both, you are prompted for the module's name")
	case s.Serial != "" && !s.Yes:
		return Usagef("--serial requires --yes; without both, you are prompted for the serial number")
	case needsSerialFlag && hasSelector:
		return Usagef("--yes cannot be combined with --selector here: each match must be confirmed by its serial number")
	case s.Yes && trait.Has(c, trait.Permanent) && hasSelector:
		return Usagef("--yes cannot be combined with --selector here: the removal is permanent, so name the machines or confirm at the prompt")
	case s.Serial != "" && hasSelector && !c.Flags().Changed("confirm"):
		// The combination is allowed with --confirm, whose value is a digest that determines exactly which
		// machines are changed.
		return Usagef("--serial applies to a single target and cannot be used with --selector")
	case needsSerialFlag && s.Serial == "" && !s.DryRun:
		return Usagef("--yes requires --serial here, so that a typo cannot destroy data on the wrong hardware")
	}
	return nil
}

// AcceptsSerial reports whether c has the --serial flag.
func AcceptsSerial(c *cobra.Command) bool {
	return trait.Has(c, trait.SerialRequired) || trait.Has(c, trait.SerialConditional)
}

// AcceptsYes reports whether c has the --yes flag. A command has it if it can ask the user to confirm
// either the change that it makes, or the list of objects that --selector has matched.
func AcceptsYes(c *cobra.Command) bool {
	traits := trait.Of(c)
	// In a list command, --selector is only a filter.
	selectsTargets := c.Flags().Lookup("selector") != nil && !traits.Has(trait.Watchable)
	return traits.Has(trait.Prompting) || traits.Has(trait.ImpactChecked) || selectsTargets
}
